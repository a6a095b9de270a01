"""The tables of Results that come from the stored runs of the studies."""

from __future__ import annotations

from benchmarks.studies import drift_correction, lr_correction
from benchmarks.studies.results import FOLDER, Results
from benchmarks.studies.skew import SKEW
from benchmarks.studies.sparse import ALLREDUCE, SPARSE
from benchmarks.studies.sparse_scaling import (
    GOALS,
    SCALING_IMAGES,
    SCALING_PRETRAINED,
    SCALING_TEXT,
)
from tools.tables import Tables, markdown

SPARSE_TASKS = {
    "text, AdamW": ("machines_text", SCALING_TEXT),
    "images, SGD": ("machines_images", SCALING_IMAGES),
    "fine-tuning, AdamW": ("machines_pretrained", SCALING_PRETRAINED),
}

SKEW_OPTIONS = {
    "accurate": '`recipe="accurate"`',
    "sparse": '`recipe="sparse"`',
    "default": "Crossover-SGD",
    "delayed int8": "Crossover-SGD, delayed, int8",
    "delayed int4": "Crossover-SGD, delayed, int4",
}


def sparse_table() -> str:
    """Return the steps that the sparse recipe needs, and those that one machine alone needs."""
    rows = []
    for task, (name, study) in SPARSE_TASKS.items():
        found, cells = Results(FOLDER / f"{name}.json"), []
        for nodes in GOALS:
            alone = ", ".join(study.speed_up(found, rule, nodes) for rule in (SPARSE, ALLREDUCE))
            cells.append(f"{study.steps_needed(found, nodes)} ({alone})")
        rows.append([task, *cells])
    return markdown(["task", *(f"{nodes} machines" for nodes in GOALS)], rows)


def skew_table() -> str:
    """Return each option's test accuracy, by how much the nodes' data differ."""
    head, *rows = SKEW.table(Results(FOLDER / "skew.json"))
    return markdown(head, ([SKEW_OPTIONS[name], *cells] for name, *cells in rows))


TABLES: Tables = {
    **lr_correction.TABLES,
    **drift_correction.TABLES,
    "sparse_steps": sparse_table,
    "skew": skew_table,
}
