"""Runs the studies, and writes README.md from their results.

python -m benchmarks.studies list                      # shows verdicts and numbers of runs
python -m benchmarks.studies run scaling --at-once 2   # makes the runs that are still missing
python -m benchmarks.studies run                       # all simulated studies: many hours
python -m benchmarks.studies run losses                # real ranks: needs an idle machine
python -m benchmarks.studies repeat                    # one stored run of each study, by this code
python -m benchmarks.studies table scaling             # prints all scores of a study
python -m benchmarks.studies page                      # writes README.md, plots, a table of Results
"""

from __future__ import annotations

import argparse
from collections import ChainMap
from collections.abc import Mapping

from benchmarks.studies import drift_correction, lr_correction, page, tables
from benchmarks.studies.accurate import ACCURATE, ACCURATE_BATCHES, ACCURATE_TEXT, OUTER, PRETRAINED
from benchmarks.studies.adamw import (
    ACCURATE_ADAMW,
    FOUR_NODES,
    OUTER_LONG,
    OUTER_TUNED,
    ROTATED_ADAMW,
)
from benchmarks.studies.backward import CLIPPED_IMAGES, CLIPPED_TEXT
from benchmarks.studies.contract import Study
from benchmarks.studies.contraction import Contraction
from benchmarks.studies.gossipgrad import GOSSIPGRAD
from benchmarks.studies.large_batches import LARGE_BATCHES
from benchmarks.studies.losses import Losses
from benchmarks.studies.recipe import RECIPE
from benchmarks.studies.results import FOLDER, Results, complete, repeat_one
from benchmarks.studies.scaling import SCALING
from benchmarks.studies.sites import SITES
from benchmarks.studies.skew import SKEW
from benchmarks.studies.sparse import SPARSE_IMAGES, SPARSE_PRETRAINED, SPARSE_TEXT
from benchmarks.studies.sparse_rates import RATES_IMAGES, RATES_PRETRAINED, RATES_TEXT
from benchmarks.studies.sparse_scaling import SCALING_IMAGES, SCALING_PRETRAINED, SCALING_TEXT
from benchmarks.studies.stragglers import STRAGGLERS
from benchmarks.studies.text import TEXT
from benchmarks.studies.timings import TIMINGS
from benchmarks.studies.transient import TRANSIENT
from benchmarks.studies.unequal_speeds import SPEEDS_IMAGES, SPEEDS_TEXT
from tools.tables import markdown, outdated

STUDIES: Mapping[str, Study] = {
    "accurate": ACCURATE,
    "accurate_text": ACCURATE_TEXT,
    "accurate_adamw": ACCURATE_ADAMW,
    "accurate_adamw_4": FOUR_NODES,
    "rotated_adamw": ROTATED_ADAMW,
    "accurate_batches": ACCURATE_BATCHES,
    "pretrained": PRETRAINED,
    "outer": OUTER,
    "outer_tuned": OUTER_TUNED,
    "outer_long": OUTER_LONG,
    **lr_correction.STUDIES,
    **drift_correction.STUDIES,
    "machines_text": SCALING_TEXT,
    "machines_images": SCALING_IMAGES,
    "machines_pretrained": SCALING_PRETRAINED,
    "rates_text": RATES_TEXT,
    "rates_images": RATES_IMAGES,
    "rates_pretrained": RATES_PRETRAINED,
    "speeds_text": SPEEDS_TEXT,
    "speeds_images": SPEEDS_IMAGES,
    "skew": SKEW,
    "sparse_text": SPARSE_TEXT,
    "sparse_images": SPARSE_IMAGES,
    "sparse_pretrained": SPARSE_PRETRAINED,
    "contraction": Contraction(),
    "scaling": SCALING,
    "sites": SITES,
    "large_batches": LARGE_BATCHES,
    "transient": TRANSIENT,
    "gossipgrad": GOSSIPGRAD,
    "timings": TIMINGS,
    "stragglers": STRAGGLERS,
    "backward": CLIPPED_IMAGES,
    "backward_text": CLIPPED_TEXT,
    "text": TEXT,
    "losses": Losses(),
    "recipe": RECIPE,
}
ONLY_BY_NAME = ("losses",)
"""Studies that run only if the command names them."""


def main() -> None:
    """Read the command line, and run its command."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("command", choices=("list", "run", "repeat", "table", "page"))
    parser.add_argument("studies", nargs="*", metavar="STUDY", help=", ".join(STUDIES))
    parser.add_argument("--at-once", type=int, default=1, help="number of runs at the same time")
    given = parser.parse_args()
    if unknown := set(given.studies) - set(STUDIES):
        parser.error(f"unknown study {', '.join(unknown)}: known are {', '.join(STUDIES)}")
    results = {name: Results(FOLDER / f"{name}.json") for name in STUDIES}
    if given.command == "page":
        page.write(STUDIES, results)
        for path, text in outdated(tables.TABLES).items():
            path.write_text(text, encoding="utf-8")
    for name in given.studies or STUDIES:
        study, found = STUDIES[name], results[name]
        if given.command == "list":
            verdicts = ", ".join(finding.verdict for finding in study.findings(found))
            print(f"{name}: {len(found)} runs; {verdicts}")
        elif given.command == "table":
            head, *rows = study.table(found)
            print(markdown(head, rows))
        elif not given.studies and name in ONLY_BY_NAME:
            continue
        elif given.command == "repeat":
            print(f"{name}: {repeat_one(found, study.run)}", flush=True)
        elif given.command == "run":
            complete(found, study.wanted, study.run, given.at_once, ChainMap(*results.values()))


if __name__ == "__main__":
    main()
