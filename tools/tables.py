"""Writes the manual's generated tables between their markers.

    python tools/tables.py            rewrite them in README.md and docs/
    python tools/tables.py --check    change nothing; fail if one is out of date
    python tools/tables.py choices    print one

A page asks for a table with the lines ``<!-- table: NAME -->`` and ``<!-- end of table -->``.
"""

from __future__ import annotations

import argparse
import math
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

from gossip_hvd.engine.arithmetic.device_stage import runs_on_device
from gossip_hvd.engine.flights.backward import why_it_blocks
from gossip_hvd.methods import METHODS, Method, method_of
from gossip_hvd.methods.recipes import RECIPES
from gossip_hvd.methods.registry import ALIASES
from gossip_hvd.methods.support import why_no_keras_sgd, why_no_node_loss, why_no_tape

ROOT = Path(__file__).resolve().parent.parent
MARKED = re.compile(r"(<!-- table: (\w+) -->\n).*?(<!-- end of table -->)", re.DOTALL)

FIRST = ("crossover", "gossip_pga", "gossip_aga", "gossipgrad")
"""The methods of the papers for which this library was written."""

PAPERS = {"gossip_aga": "†"} | dict.fromkeys(("crossover", "gossip_pga", "gossipgrad", "sgp"), "‡")
"""The footnotes of methods whose rule could not be compared with their paper's text."""


class Band(NamedTuple):
    """A range of links in the manual's table of choices.

    Attributes:
        end: the largest transfer ÷ compute.
        auto: what ``method="auto"`` chooses there.
        by_hand: what may reach the same loss sooner, and why.
    """

    end: float
    auto: str
    by_hand: str


BANDS = {
    "allreduce": Band(
        0.3,
        "Horovod's all-reduce, or that of `torch.distributed`",
        "nothing, unless machines are late",
    ),
    "accurate": Band(
        1.5,
        "the same in fp16, or our all-reduce in 7 bits",
        "nothing",
    ),
    "int4": Band(3.5, "the all-reduce in 7 or 4 bits", 'gossip with `recipe="auto"`, by a little'),
    "sparse": Band(
        math.inf,
        "the all-reduce in five levels; from about 6 on, gossip in 4 bits, and a delay, "
        "if that pays",
        '`recipe="sparse"`, which sends under 1 % of the bytes, but needs '
        "[more steps](results.md#the-sparse-recipe) with many nodes or tiny batches",
    ),
}
"""The manual's bands, each under the name of the choice that is fastest in it.

``tests/analysis/test_choices.py`` compares them with what the job's policy chooses.
"""

DEFAULT = (
    '`method="crossover"` is Crossover-SGD as its paper defines it, which loses '
    "[little accuracy](results.md#accuracy) with SGD on up to 16 nodes. With Adam it needs "
    "[up to three times the steps](results.md#the-learning-rate) there, and up to twice with "
    "`lr_correction=True`."
)

LEGEND = (
    "For example, a model of 100 MB takes 0.8 s to transfer at 1 Gbit/s. [`plan`](#what-plan-says) "
    "predicts the steps for your numbers."
)

NODES = 64
YES, NO = "yes", "no"

NOTES = (
    'The table shows each method with its default options. `method="auto"` has the features of '
    "the one that it runs, but under Keras its gossip blocks. Every method also works with "
    "blocking timing. † The rule could not be compared with the paper. ‡ The rule follows the "
    "authors' code or slides, because the paper's full text could not be read.\n\n"
    "Under PyTorch, *backward* timing of gossip is the default for SGD, Adam and AdamW, and "
    "on the CPU [an option](pytorch.md#overlap-with-backward) for LARS, LAMB and others. Where "
    "the table says *blocks*, the job uses blocking timing. Keras has "
    "[its own conditions](keras.md#overlap-with-backward). *No effect* "
    "means that the option is accepted, with a warning. *Tape* is TensorFlow's "
    "`DistributedGradientTape`. *GPU* says how values cross PCIe under PyTorch, also with "
    "Keras: chunk by chunk while the GPU computes, or as whole tensors, by "
    "[a slower path](pytorch.md#gpus). Every "
    "method survives lost nodes and works with FSDP2, also in the same job, within the "
    "[limits of fault tolerance](fault-tolerance.md#limits). With FSDP2, `staleness` is refused."
)


def markdown(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A table."""
    return "".join(f"| {' | '.join(cells)} |\n" for cells in (head, ["---"] * len(head), *rows))


def choices() -> str:
    """What ``method="auto"`` chooses on each kind of link, and what may be faster there."""
    rows, start = [], 0.0
    for end, auto, by_hand in BANDS.values():
        rows.append((f"up to {end:g}" if end < math.inf else f"above {start:g}", auto, by_hand))
        start = end
    head = ("transfer ÷ compute", '`method="auto"` chooses', "what may reach the same loss sooner")
    return f"{markdown(head, rows)}\n{DEFAULT}\n\n{LEGEND}\n"


def features_of(method: Method) -> dict[str, str]:
    """One row of the feature matrix."""
    needs = method.needs
    knows = needs.optimizers or ("SGD", "Adam", "AdamW")
    in_keras = [one for one in knows if one != "SGD" or not why_no_keras_sgd(method.fitted(one))]
    return {
        "backward": "blocks" if why_it_blocks(method) else YES,
        "delayed": NO if "awc" not in needs.timings else YES if needs.late else "no effect",
        "quantization": "`wire_dtype`" if needs.gossiped else "`bits`" if needs.quantized else NO,
        "PyTorch": ", ".join(needs.optimizers) or YES,
        "Keras": YES if not needs.optimizers and "SGD" in in_keras else ", ".join(in_keras) or NO,
        "tape": NO if why_no_tape(method) else YES,
        "GPU": "by chunks" if runs_on_device(method) else "whole copy",
        "lost nodes": NO if why_no_node_loss(method, NODES) else YES,
    }


@cache
def features() -> str:
    """The feature matrix: methods and recipes with equal features share a row."""
    rows = {}
    for name in (*FIRST, *sorted(METHODS.keys() - set(FIRST))):
        names = (name, *(alias for alias, meant in ALIASES.items() if meant == name))
        label = " ".join(filter(None, (", ".join(f"`{n}`" for n in names), PAPERS.get(name))))
        rows[label] = features_of(method_of(name))
    for name, recipe in RECIPES.items():
        rows[f'`recipe="{name}"`'] = features_of(method_of(recipe.method))
    head = [
        key for key in next(iter(rows.values())) if any(row[key] != YES for row in rows.values())
    ]
    alike: dict[tuple[str, ...], list[str]] = {}
    for label, row in rows.items():
        alike.setdefault(tuple(row[key] for key in head), []).append(label)
    cells = [(", ".join(labels), *values) for values, labels in alike.items()]
    return f"{markdown(('method', *head), cells)}\n{NOTES}\n"


Tables = dict[str, Callable[[], str]]

TABLES: Tables = {"choices": choices, "features": features}


def filled(text: str, tables: Tables = TABLES) -> str:
    """A page with these tables between their markers; ``benchmarks.figures`` writes the others."""

    def table(found: re.Match[str]) -> str:
        return f"{found[1]}\n{tables[found[2]]()}\n{found[3]}" if found[2] in tables else found[0]

    return MARKED.sub(table, text)


def outdated(tables: Tables = TABLES) -> dict[Path, str]:
    """The pages whose tables differ from the code, each with its right text."""
    patterns = "README.md", "benchmarks/README.md", "docs/**/*.md"
    pages = [page for pattern in patterns for page in sorted(ROOT.glob(pattern))]
    texts = {page: page.read_text(encoding="utf-8") for page in pages}
    return {page: new for page, text in texts.items() if (new := filled(text, tables)) != text}


def main() -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(description="Write the manual's generated tables.")
    parser.add_argument("table", nargs="?", choices=TABLES, help="print this one")
    parser.add_argument("--check", action="store_true", help="fail if a page is out of date")
    given = parser.parse_args()
    if given.table:
        print(TABLES[given.table](), end="")
        return 0
    pages = outdated()
    for page, text in pages.items():
        print(f"{page.relative_to(ROOT)}: {'out of date' if given.check else 'rewritten'}")
        if not given.check:
            page.write_text(text, encoding="utf-8")
    return int(given.check and bool(pages))


if __name__ == "__main__":
    sys.exit(main())
