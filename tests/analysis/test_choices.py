"""The table of choices, which the manual prints and ``plan`` follows; the feature matrix."""

from __future__ import annotations

import json
from typing import Any, get_args

import pytest
import tables

from gossip_hvd.adapter import options
from gossip_hvd.adapter.effects import of_rounds
from gossip_hvd.analysis.costs.advice import among
from gossip_hvd.cli import main
from gossip_hvd.costs import Job, Speeds, recommend
from gossip_hvd.engine.choice import GOSSIP, Times, after_first_gradient, choose
from gossip_hvd.engine.chunks import NARROW
from gossip_hvd.engine.merging import NAN_POLICIES
from gossip_hvd.engine.state import checked, plain_state
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import METHODS, GossipPGA, RoundedAllReduce, Schedule, method_of
from gossip_hvd.methods.choices import CHOICES, NODE_LOSS, Choice
from gossip_hvd.methods.plan import TIMINGS
from gossip_hvd.methods.recipes import RECIPES
from gossip_hvd.settings import setting
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster

LAYOUT = Job.of(2, 1, 1 << 12, 0.1, segments=2).layout


def in_pytorch(**arguments: Any) -> tuple[Any, options.EngineOptions]:
    """What ``DistributedOptimizer`` makes of its arguments, with an optimizer that it predicts."""
    return options.choose(arguments.pop("method", None), arguments, lambda _: "")[:2]


def engine_of(method: Any, timing: str = "atc", nodes: int = 2) -> Any:
    return Simulation(Cluster.grouped(nodes, 1), method, LAYOUT, timing=timing).engines[0]


def test_the_manual_has_todays_tables() -> None:
    assert not list(tables.outdated()), "run: python tools/tables.py"
    assert tables.choices() in (tables.ROOT / "README.md").read_text(encoding="utf-8")
    assert tables.features() in (tables.ROOT / "docs/choosing.md").read_text(encoding="utf-8")


def test_a_table_is_written_between_its_markers_only() -> None:
    page = "a\n<!-- table: choices -->\nold\n<!-- end of table -->\nb\n"
    new = tables.filled(page)
    assert new == page.replace("old\n", f"\n{tables.choices()}\n") == tables.filled(new)


@pytest.mark.parametrize("row", CHOICES, ids=lambda row: row.name)
def test_what_a_row_says_to_type_is_what_is_predicted(row: Choice) -> None:
    method, chosen = in_pytorch(**row.arguments)
    assert (method, chosen.wire_dtype) == (row.method, row.wire_dtype)
    assert not list(of_rounds(method, chosen, "blocks", ["float32"]))


@pytest.mark.parametrize("transfer", [0.3, 2.0, 3.5, 7.0, 11.0])
@pytest.mark.parametrize("backward", [True, False])
def test_auto_and_plan_choose_the_same_row_of_gossip(transfer: float, backward: bool) -> None:
    job, speeds = Job.of(2, 4, 100_000_000, 1.0, 1), Speeds(1e8 / transfer, 0.0, 1e12, 0.0)
    rows = recommend(job, speeds, backward=backward).rows
    planned = among([one for one in rows if one[0].method.name == "crossover"]).choice
    hidden = after_first_gradient(1.0) * backward
    measured = Times(1.0, transfer, 1.0, 25e6 / 4, 32, hidden=hidden)
    assert choose(GOSSIP, measured)[0] == (planned.timing, planned.wire_dtype)


@pytest.mark.parametrize(
    ("transfer", "more", "name"),
    [
        (0.1, "", "allreduce"),
        (0.6, "", "default"),
        (1.2, "", "accurate"),
        (2.4, "", "int8"),
        (3.6, "", "delayed-int8"),
        (7.0, "", "delayed-int4"),
        (10.0, "", "sparse"),
        (9.0, "--nodes 16", "delayed-int4"),
        (0.6, "--round-trip 200ms", "delayed"),
        (0.6, "--framework keras", "delayed"),
        (0.6, "--equal-gradients", "accurate"),
        (4.0, "--nodes 64", "accurate-4"),
        (50.0, "--nodes 16", "sparse-many"),
        (0.1, "--nodes 64 --late 0.05,1s", "decentralized"),
    ],
)
def test_plan_recommends_the_row_of_the_situation(
    transfer: float, more: str, name: str, capsys: pytest.CaptureFixture[str], monkeypatch
) -> None:
    """``transfer`` is in units of compute."""
    monkeypatch.setenv("COLUMNS", "1000")  # A narrow terminal would get several tables.
    (row,) = (one for one in CHOICES if one.name == name)
    asked = (
        f"plan --model-mb 100 --local 4 --compute-ms 1000 --bandwidth {850 / transfer:.0f}mbit "
        f"--method none --node-loss {more}"
    ).split()
    assert main([*asked, "--json"]) == 0
    advice = json.loads(capsys.readouterr().out)["advice"]
    assert advice["arguments"] == row.text
    assert row.accuracy in advice["reason"]
    assert NODE_LOSS.text in advice["reason"]
    assert main(asked) == 0
    table, _, rest = " ".join(capsys.readouterr().out.split()).partition("Recommended: ")
    assert rest.startswith(row.text)
    assert table.count("*") == 1
    assert ("backward" in table) == ("keras" not in more)


@pytest.mark.parametrize("name", sorted(METHODS))
def test_the_feature_matrix_says_what_the_engine_does(name: str) -> None:
    """The columns of Keras and of the tape are tried in ``test_tensorflow_loops.py``."""
    cells = tables.features_of(method_of(name))

    def warned(option: str, value: str) -> bool:
        method, chosen = in_pytorch(method=name, **{option: value})
        return any(s.startswith(option) for s in of_rounds(method, chosen, "blocks", ["float32"]))

    def refused(make: Any) -> bool:
        try:
            make()
        except ConfigError:
            return True
        return False

    method, chosen = in_pytorch(method=name)
    assert (chosen.timing == "backward") == (cells["backward"] == "yes")
    assert refused(lambda: engine_of(method, "awc")) == (cells["delayed"] == "no")
    assert warned("timing", "delayed") == (cells["delayed"] != "yes")
    assert warned("wire_dtype", "bfloat16") == (cells["quantization"] != "`wire_dtype`")
    assert refused(lambda: method_of(name, bits=3)) == (cells["quantization"] != "`bits`")
    assert refused(lambda: method.fitted("RMSprop")) == (cells["PyTorch"] != "yes")
    shrinks = not any(refused(lambda n=n: engine_of(method, nodes=n)) for n in (1, 2, 3, 5))
    assert shrinks
    assert cells["lost nodes"] == "yes"  # The matrix's note says so.


def test_the_matrix_begins_with_the_seed_papers_and_marks_what_was_not_compared() -> None:
    labels = [line.split(" | ")[0][2:] for line in tables.features().splitlines()[2:6]]
    assert labels == ["`crossover` ‡", "`gossip_pga` ‡", "`gossip_aga` †", "`gossipgrad` ‡"]
    assert tables.PAPERS.keys() <= METHODS.keys()


def test_the_literal_types_list_what_is_accepted() -> None:
    assert set(get_args(options.Timing)) == {*TIMINGS, "auto"}
    assert set(get_args(options.WireDtype)) == {*options.WIRE_DTYPES, *NARROW, "auto"} - {None}
    assert set(get_args(options.RecipeName)) == set(RECIPES)
    assert set(get_args(options.NanPolicy)) == set(NAN_POLICIES)


def test_quantized_allreduce_is_another_name(capsys: pytest.CaptureFixture[str]) -> None:
    names = ("quantized_allreduce", "rounded_allreduce")
    assert method_of(names[0], bits=3) == RoundedAllReduce(3)
    assert setting("METHOD", environ={"GOSSIP_HVD_METHOD": "Quantized-AllReduce"}) == names[1]
    for make in (method_of, GossipPGA, lambda name: Schedule({0: name, 5: "crossover"})):
        one, other = (engine_of(make(name)) for name in names)
        checked(plain_state(one), other)
        checked(plain_state(other), one)
    for command in ("plan --model-mb 1 --compute-ms 1", "peers"):
        printed = set()
        for name in names:
            assert main([*command.split(), "--method", name]) == 0
            printed.add(capsys.readouterr().out)
        assert len(printed) == 1
