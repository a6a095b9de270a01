"""Writes the README.md of this folder, and its plots, from the results."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks.studies.contract import Found, Study
from tools.tables import markdown

PAGE = Path(__file__).with_name("README.md")
PICTURES = "../results/studies"
"""The folder of the plots, as a link on the page."""

QUESTIONS = {
    "Do the claims of Crossover-SGD hold?": "scaling large_batches",
    "Do the claims of Gossip-PGA and -AGA hold?": "transient",
    "Do the claims of GossipGraD hold?": "gossipgrad contraction",
    "Does Horovod's learning rate suit gossip?": (
        "correction_pretrained correction_text correction_sgd"
    ),
    "Does `drift_correction` help, also on many nodes?": (
        "drift_pretrained drift_text many_nodes_adamw many_nodes_sgd"
    ),
    "What do delay and quantization cost gossip?": "backward backward_text timings text",
    "What do the options against late machines cost?": "stragglers",
    "Can gossip match all-reduce on 64 nodes?": "recipe",
    "Do sites cost accuracy?": "sites",
    "Do the recipes match all-reduce on images?": "accurate accurate_batches",
    "Do the recipes match all-reduce on text?": (
        "accurate_text accurate_adamw accurate_adamw_4 rotated_adamw pretrained"
    ),
    "Is a hundredth of the bytes enough?": "outer outer_tuned outer_long",
    "Do more machines pay with 250 times fewer bytes?": (
        "machines_text machines_images machines_pretrained"
    ),
    "Does one machine's learning rate suit the sparse recipe?": (
        "rates_text rates_images rates_pretrained"
    ),
    "Does a slower machine add its speed?": "speeds_text speeds_images",
    "What do skewed data and frequent merges cost?": "skew",
    "Does another rule do better with these bytes?": "sparse_text sparse_images sparse_pretrained",
    "What do lost nodes cost?": "losses",
}
"""The studies that answer each question."""

SEEDS_ADDED = ("accurate_adamw", "accurate_batches", "outer_long")
"""Studies whose number of seeds depends on their results. A study leaves this list only when it is
run again with a number that is fixed beforehand."""

HEAD = """# Studies

The evidence behind [Results](../../docs/reference/results.md#accuracy): one table for each \
question, followed by the settings of its studies.

```sh
python -m benchmarks.studies run NAME --at-once 2    # makes the runs that a study still needs
python -m benchmarks.studies repeat NAME             # compares one stored run with today's
python -m benchmarks.studies table NAME              # prints all its scores, rates and bytes
python -m benchmarks.studies page                    # writes this page and the plots
```

- A claim has **held** if it is true in the whole 95 % interval of the difference, is **refuted** \
if it is false in all of it, and is **not resolved** otherwise.
- **\\* marks a study whose number of seeds depends on its first results.** Its intervals are \
optimistic.
- Methods are compared seed by seed, with the same data, order and first weights. The intervals \
use Student's t distribution, and are not corrected for the number of claims: if the true \
difference is zero, one interval in twenty does not contain it.
- Training is [simulated](../../docs/reference/methods.md#simulation), \
with the bits of a real job; only the \
last question has real ranks. The task is small: usually Fashion-MNIST at 14 × 14 pixels, \
scored by the merged model's test accuracy. ResNet-50 on ImageNet may behave differently.
- Unless a study says otherwise, each method has its best learning rate, found with three other \
seeds (ten with 64 nodes) by doubling and halving. The optimizer is SGD with momentum 0.9 and \
cosine decay.
- ATC is [blocking timing](../../docs/reference/choosing.md#timing), and AWC delayed timing.
"""


def write(studies: Mapping[str, Study], results: Mapping[str, Found]) -> None:
    """Write the page, and a plot for each study that has results."""
    PAGE.write_text(text(studies, results))
    for name, study in studies.items():
        if _has_run(study, results[name]):
            study.plot(results[name], PAGE.parent / PICTURES / f"{name}.png")


def text(studies: Mapping[str, Study], results: Mapping[str, Found]) -> str:
    """The page in Markdown."""
    parts = [HEAD.rstrip()]
    for question, listed in QUESTIONS.items():
        names = listed.split()
        rows = [row for name in names for row in _rows(name, studies[name], results[name])]
        table = markdown(("claim", "verdict", "result", "study"), rows)
        parts += [f"## {question}", table.rstrip()]
        parts += [_setting(name, studies[name], results[name]) for name in names]
    return "\n\n".join(parts) + "\n"


def _rows(name: str, study: Study, found: Found) -> list[Sequence[str]]:
    link = f"[{name}](#{_anchor(study.title)})" + r" \*" * (name in SEEDS_ADDED)
    return [(one.claim, f"**{one.verdict}**", one.reason, link) for one in study.findings(found)]


def _setting(name: str, study: Study, found: Found) -> str:
    plot = f" [Plot]({PICTURES}/{name}.png)." if _has_run(study, found) else ""
    return f"### {study.title}\n\n`{name}`: {study.about}{plot}"


def _has_run(study: Study, found: Found) -> bool:
    return any(finding.verdict != "not run" for finding in study.findings(found))


def _anchor(title: str) -> str:
    """The anchor that GitHub makes for a heading."""
    kept = (letter for letter in title.lower() if letter.isalnum() or letter in " -")
    return "".join(kept).replace(" ", "-")
