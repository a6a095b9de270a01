"""The report: one page of HTML that needs no other file, for one run or several side by side."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from html import escape
from importlib.resources import files

from gossip_hvd.tools.report.chart import Chart, short
from gossip_hvd.tools.report.curves import DISTANCE
from gossip_hvd.tools.report.drawing import svg
from gossip_hvd.tools.report.report import Report, learning
from gossip_hvd.tools.report.spending import PARTS, milliseconds, parts_of, percent, spending
from gossip_hvd.topology.sites import listed


def page(reports: Sequence[Report]) -> str:
    """The text of the page."""
    style = files("gossip_hvd.tools.report").joinpath("page.css").read_text(encoding="utf-8")
    title = ", ".join(report.run.name for report in reports)
    body = "\n".join(_body(reports))
    return (
        '<!doctype html>\n<html lang="en">\n<meta charset="utf-8">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<title>gossip_hvd: {escape(title)}</title>\n<style>\n{style}</style>\n{body}\n</html>\n"
    )


def _body(reports: Sequence[Report]) -> Iterator[str]:
    yield f"<h1>What {'this job' if len(reports) == 1 else 'these jobs'} spent time on</h1>"
    several = len(reports) > 1
    for report in reports:
        if several:
            yield f"<h2>{escape(report.run.name)}</h2>"
        yield '<ul class="found">'
        for words, slow in report.sentences():
            yield f'<li class="{"slow" if slow else "fine"}">{escape(words)}</li>'
        facts = (f"<dt>{name}</dt><dd>{escape(fact)}</dd>" for name, fact in report.facts.items())
        yield f'</ul><div class="halves">{_costs(report)}<dl>{"".join(facts)}</dl></div>'
    if several:
        yield f"<h2>Side by side</h2>{_side_by_side(reports)}"
    for report in reports:
        yield from _of_run(report, several)
    yield from _learning(reports)


def _costs(report: Report) -> str:
    """The parts of a step, the largest first, and their sum."""
    if not (spent := spending(report.times)):
        return ""
    seconds = list(spent.values())
    shares = [f"{share}%" for share in (*percent(seconds), 100)]
    rows = zip([*spent, "one step"], milliseconds(seconds, sum(seconds)), shares, strict=True)
    sent = report.measured["megabytes_sent"]
    note = f"In a mean step a node sends {short(sent)} MB." if sent else ""
    if hidden := report.measured["hidden_wait_seconds"]:
        note += (
            f" Messages travel for {short(1e3 * hidden)} ms while ranks compute: this hidden wait "
            "costs nothing."
        )
    table = _table(["mean over ranks", "ms", "share"], list(rows), "sum")
    return f'<div>{table}<p class="soft">{note}</p></div>'


def _heads(parts: Sequence[str]) -> list[str]:
    """Heads of the columns that add up to a step."""
    return [f"{parts[0]}, ms", *(f"+\xa0{part}" for part in parts[1:]), "= one step, ms"]


def _parts_in(reports: Sequence[Report]) -> list[str]:
    """The parts of a step that some of these runs have."""
    spent = [spending(report.times) for report in reports]
    return [PARTS[0], *(part for part in PARTS[1:] if any(part in one for one in spent))]


def _side_by_side(reports: Sequence[Report]) -> str:
    rows, parts = [], _parts_in(reports)
    for report in reports:
        seconds = [spending(report.times).get(part, 0.0) for part in parts]
        sent = report.measured["megabytes_sent"]
        cells = *milliseconds(seconds, sum(seconds)), short(sent) if sent else "–"
        rows.append((report.run.name, *cells))
    return _table(["run", *_heads(parts), "sent by a node, MB a step"], rows, "cards")


def _learning(reports: Sequence[Report]) -> Iterator[str]:
    found = learning(reports)
    if found.keys() <= {DISTANCE}:
        yield (
            "<h2>Learning</h2><p>The program has logged no numbers. Call "
            "<code>observation.log(loss=…, accuracy=…)</code> to see them here.</p>"
        )
    for name, charts in found.items():
        yield f"<h2>{_heading(name)}</h2>"
        yield _figures(charts)


def _of_run(report: Report, several: bool) -> Iterator[str]:
    name = report.run.name if several else ""
    if report.time_charts:
        yield f"<h2>{_heading('where the time went', name)}</h2>"
        yield "<p>Training stands still in every part of a step but computing.</p>"
        yield _figures([*report.time_charts, *report.segment_charts])
        yield f"<h2>{_heading('ranks', name)}</h2>"
        yield (
            "<p>A score of 1 is as fast as the fastest rank, or as this rank at its best; 0.5 "
            "takes twice the time to compute. Scores compare median steps, and times are means. "
            "Others wait for a rank that is late.</p>"
        )
        yield _ranks(report)
    if report.uplinks:
        yield f"<h2>{_heading('uplinks', name)}</h2>"
        yield (
            "<p>Each site is one node. Its uplink is in use from the first message of a round to "
            "the last, pauses included. The mean rate is that of the busier direction.</p>"
        )
        yield _uplinks(report)
    if report.pair_charts:
        yield f"<h2>{_heading('who met whom' if report.run.gossips else 'links', name)}</h2>"
        yield (
            "<p>Each row shows from which nodes a node has received. A pair with an orange border "
            "is slow: it moves less than half as much in a second as is "
            "usual.</p>"
        )
        yield _figures(report.pair_charts)


def _heading(words: str, run: str = "") -> str:
    """A heading, which names the run if there are several."""
    return escape(f"{run}: {words}" if run else words[:1].upper() + words[1:])


def _ranks(report: Report) -> str:
    parts = _parts_in([report])
    head = [
        *("rank", *_heads(parts), "others wait for it, ms", "hidden wait, ms"),
        *("score, fastest rank", "score, own best", "threads of gossip_hvd, % of a core"),
    ]
    rows, step = [], report.measured["step_seconds"]
    for one in report.times:
        waits = [milliseconds([seconds], step)[0] for seconds in (one.held_up, one.hidden)]
        scores = f"{one.score:.2f}", f"{one.own_score:.2f}", f"{100 * one.threads:.1f}"
        name = f"{one.rank} on {one.host}"
        seconds = [own for part, own in zip(PARTS, parts_of(one), strict=True) if part in parts]
        rows.append((name, *milliseconds(seconds, step), *waits, *scores))
    return _table(head, rows, "cards", [one.slow for one in report.times])


def _uplinks(report: Report) -> str:
    head = ["site", "sent, MB a step", "received, MB a step", "mean Mbit/s", "in use, % of time"]
    rows = [
        (
            f"{one.site}: {listed(one.hosts)}",
            *map(short, (one.sent / 1e6, one.received / 1e6, one.rate * 8e-6)),
            f"{100 * one.busy:.0f}",
        )
        for one in report.uplinks
    ]
    return _table(head, rows, "cards")


def _figures(charts: Iterable[Chart]) -> str:
    drawn = (f"<figure><h3>{escape(c.title)}</h3>{svg(c)}</figure>" for c in charts)
    return f'<div class="charts">{"".join(drawn)}</div>'


def _table(
    head: Sequence[str], rows: Sequence[Sequence[str]], kind: str = "", slow: Sequence[bool] = ()
) -> str:
    """A table whose first column holds words.

    Args:
        head: the name of each column.
        rows: the cells of each row.
        kind: ``"sum"`` if the last row is one; ``"cards"`` if a phone shows each row as a card.
        slow: for each row, whether to mark it.
    """
    lines = ["<tr>" + "".join(f"<th>{escape(name)}</th>" for name in head)]
    for row, marked in zip(rows, slow or [False] * len(rows), strict=True):
        cells = (
            f'<td data-head="{escape(name)}">{escape(cell)}</td>'
            for name, cell in zip(head, row, strict=True)
        )
        lines.append(f"<tr{' class=slow' * marked}>{''.join(cells)}")
    return f'<table class="{kind}">{"</tr>".join(lines)}</tr></table>'
