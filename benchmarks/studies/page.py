"""Writes docs/studies.md and its pictures from the results."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks.studies.claims import Finding
from benchmarks.studies.contract import Found, Study

PAGE = Path(__file__).parents[2] / "docs" / "studies.md"
PICTURES = "../benchmarks/results/studies"
"""The folder of the pictures, as a link on the page."""

HEAD = """# Do the papers' claims hold?

`python -m benchmarks.studies page` writes this page from \
[the results](../benchmarks/results/studies). Every claim has a verdict:

| | |
|---|---|
| **held** | the claim is true in the whole 95 % interval of the difference |
| **refuted** | the claim is false in the whole interval |
| **not resolved** | the claim is true in a part of the interval |
| **not run** | there are no results yet, but a command that makes them |

"""

RULES = """
## How the studies are made

- Training is [simulated](simulation.md), with the same results as in a real job, bit for bit; \
only the studies on slow links and on lost nodes have real ranks. The task is small: \
usually Fashion-MNIST with pictures of 14 × 14 pixels, 60,000 for training and 10,000 for \
tests. A verdict is about this task. For ResNet-50 on ImageNet it may be different.
- With the same seed, all methods have the same data, the same order and the same first weights. \
So methods are compared seed by seed, with ten seeds unless a result names another number. \
The intervals use Student's t distribution. \
They are not corrected for the number of claims: if the true difference is zero, one of twenty \
intervals does not contain it.
- Unless a study says otherwise, \
each method has its best learning rate, which was found with three other seeds, or ten in the \
studies with 64 nodes, by doubling and halving. The optimizer is SGD with momentum 0.9. The rate \
falls to zero with a cosine.
- With **ATC** (adapt, then combine) a node steps and then waits for the exchange. \
With **AWC** (adapt while communicating) the exchange runs during the next step. \
Ξ says how far the nodes' weights are from their mean.
- The accuracy is that of the merged model, which is the mean of all nodes.
- `python -m benchmarks.studies run NAME --at-once 2` makes the runs that a study still needs.
"""

TRIED = """
## What did not help

These trials had few seeds, and other ones than the studies. They give a direction, not a verdict.

- **A mean gradient that arrives one step late**, so that all-reduce could overlap. Each of 64 \
nodes takes its next gradient after a trial step with its own: 0.33 points behind all-reduce (six \
seeds, 25 exact steps first, a dense model outside the library). With 0.7 of its own gradient and \
more of the common momentum it is 0.27, with half 0.9, with none 5.0.
- **A node's own gradient in the four largest directions**, in place of waiting for their mean: \
0.39 points behind (twelve seeds). Waiting for two directions gives 0.18, for the last layer and \
the biases 1.2, and for four without exact first steps 0.57 (six seeds).
- **Guessing the late part** of `split_allreduce` from the last two, which is exact for SGD's \
momentum: with AdamW on text the gap grows from 0.03 to 0.08 (two seeds, four directions).
- **Two bits without a rotation** in the study of slow links: the loss is 0.05 higher, which \
costs more steps than the bytes save. With the error kept for the next step it is 0.06 (two seeds, \
a dense model outside the library).
- **Other bits for `rotated_allreduce`** there: with two for the mean too, the loss is twice as \
far from all-reduce's and a step hardly shorter. With three for both, a step waits for the link.
- **Polling less often** there: a step is no shorter (one run). The processors are the limit, and \
Horovod's thread takes the time that is saved.
- **Sending the rounded mean during backward**, in four parts, in the same study: a step is no \
shorter (one run). With eight ranks on two cores, fewer than two parts have begun when \
backward ends.
- **Tuning DiLoCo** with H = 25 on text, in float32 (one seed; all-reduce 2.105): 2.267 with outer \
momentum 0.5. Staggered parts give 2.254, averaged momentum 2.245, 12 steps of all-reduce first \
2.224, smaller betas 2.218, and η = 1.6 with less momentum 2.306.
- **The first four together**, with linear decay: 2.136. But the same betas and decay bring \
all-reduce to 2.000, which leaves 6.8 %.
- **Four times the steps or the batch for DiLoCo**, against all-reduce at the same rate, \
not at its best. After 1,200 steps it is 9 % above. With the larger batch, smaller betas and \
all-reduce first it is 3.5 % above.
- **Other outer steps in the longer run** (one seed; all-reduce 1.262, the study's method 1.293): \
GASLoC over a hypercube in 4 bits gives 1.351. `gossip_diloco` over a hypercube in 8 bits, with \
144 times fewer bytes than all-reduce and half the learning rate, gives 1.305.
"""


def write(studies: Mapping[str, Study], results: Mapping[str, Found]) -> None:
    """Write the page, and a picture for each study that has results."""
    PAGE.write_text(text(studies, results))
    for name, study in studies.items():
        if _has_run(study.findings(results[name])):
            study.plot(results[name], PAGE.parent / PICTURES / f"{name}.png")


def text(studies: Mapping[str, Study], results: Mapping[str, Found]) -> str:
    """The page in Markdown."""
    findings = {name: study.findings(results[name]) for name, study in studies.items()}
    sections = [_section(name, studies[name], results[name], findings[name]) for name in studies]
    return HEAD + _summary(studies, findings) + RULES + "".join(sections) + TRIED


def _summary(studies: Mapping[str, Study], findings: Mapping[str, Sequence[Finding]]) -> str:
    """A table with one row for each study: how many of its claims have each verdict."""
    verdicts = ("held", "refuted", "not resolved", "not run")
    rows: list[Sequence[str]] = [["study", *verdicts]]
    for name, found in findings.items():
        title = studies[name].title
        counts = (sum(finding.verdict == verdict for finding in found) for verdict in verdicts)
        rows.append([f"[{title}](#{_anchor(title)})", *(f"{count or ''}" for count in counts)])
    return markdown(rows)


def _section(name: str, study: Study, found: Found, findings: Sequence[Finding]) -> str:
    parts = [f"## {study.title}", study.about]
    parts.append(f"```sh\npython -m benchmarks.studies run {name}\n```")
    if _has_run(findings):
        parts.append(f"![{study.title}]({PICTURES}/{name}.png)")
    parts.append("\n".join(map(_item, findings)))
    if any(finding.verdict == "not resolved" for finding in findings):
        parts.append(f"To decide the rest: {study.next_steps}")
    if _has_run(findings):
        parts.append(markdown(study.table(found)).rstrip())
    return "\n" + "\n\n".join(parts) + "\n"


def _has_run(findings: Sequence[Finding]) -> bool:
    return any(finding.verdict != "not run" for finding in findings)


def _item(finding: Finding) -> str:
    reason = f": {finding.reason}" if finding.reason else "."
    return f"- {finding.claim} **{finding.verdict.capitalize()}**{reason}"


def markdown(rows: Sequence[Sequence[str]]) -> str:
    """A table in Markdown; the first row is the header."""
    head, *others = ("| " + " | ".join(row) + " |" for row in rows)
    return "\n".join((head, "|---" * len(rows[0]) + "|", *others)) + "\n"


def _anchor(title: str) -> str:
    """The anchor that GitHub makes for a heading."""
    kept = (letter for letter in title.lower() if letter.isalnum() or letter in " -")
    return "".join(kept).replace(" ", "-")
