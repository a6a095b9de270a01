"""Real jobs in which nodes are killed: the others continue, and a restarted node joins again."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from launch import PROGRAMS
from nodes import train, train_and_return

from gossip_hvd.failures.memberships import read_changes
from gossip_hvd.tools.report.report import Report
from gossip_hvd.tools.report.run import read_run

pytestmark = pytest.mark.slow

LOSING_TWO = PROGRAMS / "lasting_job.py"
RETURNING = PROGRAMS / "returning_job.py"
RECIPES = PROGRAMS / "elastic_recipes.py"
KEEPING = PROGRAMS / "kept_state_job.py"
EPOCHS = PROGRAMS / "lasting_epochs.py"
SAVING = PROGRAMS / "lasting_checkpoints.py"


def test_training_continues_until_one_node_is_left(tmp_path: Path) -> None:
    records = {"GOSSIP_HVD_RECORD_DIR": str(tmp_path / "records")}
    outcome = train([str(LOSING_TWO), "atc", str(tmp_path)], lost=2, environ=records)
    assert [change.lost for change in read_changes(tmp_path / "records")] == [(0,), (2,)]
    assert "rank 0 was lost. Training continues on 2 nodes from round " in outcome.err
    assert "rank 2 was lost. Training continues on 1 node from round " in outcome.err
    assert outcome.err.count("has ended: 137 (SIGKILL)") == 2
    assert outcome.out.startswith("rank 0 of 1 has done ")
    run = read_run(tmp_path)
    assert list(run.ranks) == [0, 1, 2]
    assert list(run.lost) == [0, 2]
    words = {words for words, _ in Report(run).sentences()}
    for rank, number in run.lost.items():
        assert f"Ranks {rank} were lost; the others trained on from round {number}." in words
    # After the loss of rank 0, rank 1 collects the samples of the weights.
    numbers = [[one.number for _, one in its.estimates] for its in run.ranks.values()]
    assert max(numbers[0]) <= run.lost[0] <= min(numbers[1])


@pytest.mark.release
@pytest.mark.parametrize(
    "options",
    [
        {"recipe": "accurate"},
        {"recipe": "decentralized"},
        {"timing": "auto", "wire_dtype": "auto"},
    ],
    ids=str,
)
def test_recipes_and_auto_survive_a_lost_node(options: dict[str, str]) -> None:
    """The program compares the weights, and under all-reduce the optimizer's state."""
    outcome = train([str(RECIPES), json.dumps(options)])
    assert outcome.out.splitlines() == ["2 ranks, 40 rounds"] * 2, outcome.text


@pytest.mark.release
@pytest.mark.parametrize(
    ("nodes", "options"),
    [(2, {"recipe": "sparse", "compression_ratio": 20}), (3, {"method": "diloco", "period": 5})],
    ids=["sparse", "diloco"],
)
def test_a_node_leaves_and_returns_without_a_dense_mean(nodes: int, options: dict) -> None:
    outcome = train(
        [str(KEEPING), json.dumps(options)], "--restart", "1", lost=0, nodes=nodes, limit=120.0
    )
    assert outcome.out == f"{nodes} nodes\n", outcome.text


@pytest.mark.release
@pytest.mark.parametrize("timing", ["backward", "awc", "accurate"])
def test_a_restarted_node_joins_with_the_state_of_the_others(timing: str, tmp_path: Path) -> None:
    """The program compares steps, rounds, learning rates and weights of all ranks."""
    observed = {"GOSSIP_HVD_OBSERVE": str(tmp_path)}
    train_and_return([str(RETURNING), timing], limit=120.0, environ=observed)
    (later,) = tmp_path.glob("from-round-*")
    run = read_run(later)
    assert list(run.ranks) == [0, 2, 3]
    assert all(its.ended and its.main for its in run.ranks.values())


LOST_AT_THE_START = """
import os, signal, sys, quick_torch, torch
import gossip_hvd.torch as hvd

def end(when):
    if os.environ["GOSSIP_HVD_NODE"] == "0" and sys.argv[1] == when:
        os.kill(os.getpid(), signal.SIGKILL)

end("before init")
hvd.init()
end("after init")
model = torch.nn.Linear(3, 2)
sgd = torch.optim.SGD(model.parameters(), lr=0.1)
optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters())
for _ in range(5):
    optimizer.zero_grad()
    model(torch.ones(1, 3)).sum().backward()
    optimizer.step()
hvd.average_parameters(model)
weights = model.weight.tolist()
print(f"rank {hvd.rank()} of {hvd.size()}: {optimizer.gossip.round} rounds, {weights}", flush=True)
"""


SUMMING = """
import os, signal, quick_torch, torch
import gossip_hvd.torch as hvd

hvd.init()
weight = torch.nn.Parameter(torch.zeros(1))
sgd = torch.optim.SGD([weight], lr=0.1)
optimizer = hvd.DistributedOptimizer(sgd, op=hvd.Sum, method="allreduce")
for step in range(4):
    if step == 1 and os.environ["GOSSIP_HVD_NODE"] == "2":
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    weight.sum().backward()
    optimizer.step()
    assert step in (1, 2) or weight.grad.item() == (2 if step else 3), weight.grad
    hvd.barrier()
"""


@pytest.mark.extended
def test_a_sum_of_gradients_counts_the_nodes_that_are_left() -> None:
    train(["-c", SUMMING])


@pytest.mark.release
@pytest.mark.parametrize("when", ["before init", "after init"])
def test_a_job_starts_without_a_node_that_is_lost(when: str) -> None:
    outcome = train(["-c", LOST_AT_THE_START, when])
    lines = sorted(outcome.out.splitlines())
    assert [line.partition(",")[0] for line in lines] == [
        f"rank {r} of 2: 5 rounds" for r in (0, 1)
    ]
    assert len({line.partition(",")[2] for line in lines}) == 1, outcome.out


RESET_AND_KILLED = """
import os, signal, socket, struct, time, quick_torch, torch
import gossip_hvd.torch as hvd
from gossip_hvd.job import session

hvd.init()
links, model, resets = session._session.job.links, torch.nn.Linear(300, 300, bias=False), 0
model.weight.data.zero_()
sgd = torch.optim.SGD(model.parameters(), lr=1.0)
optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters(), timing="awc")

def step():
    optimizer.zero_grad()
    model(torch.full((1, 300), 1.0 + 2 * links.rank)).sum().backward()
    optimizer.step()

def reset():
    with links._lock:
        connections = list(links._peers[1 - links.rank].connections.values())
        for one in connections:
            one.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            one.shut_down()
    return bool(connections)

for number in range(12):
    step()
    if number % 2 == links.rank:  # While the exchange is under way.
        # A delayed step needs no connection, so the peer's last reset may not be repaired yet.
        while not reset():
            time.sleep(0.01)
        resets += 1
hvd.average_parameters(model)
print(f"{hvd.size()} ranks: {model.weight.unique().tolist()}, {resets} resets", flush=True)
hvd.barrier()
if links.rank == 0:
    os.kill(os.getpid(), signal.SIGKILL)
step()
hvd.barrier()
print(f"rank {links.rank} is rank {hvd.rank()} of {hvd.size()}", flush=True)
"""


@pytest.mark.extended
def test_two_nodes_survive_resets_together_and_the_higher_one_survives_the_other() -> None:
    outcome = train(["-c", RESET_AND_KILLED], nodes=2)
    expected = [*["2 ranks: [-24.0], 6 resets"] * 2, "rank 1 is rank 0 of 1"]
    assert outcome.out.splitlines() == expected, outcome.text


@pytest.mark.release
def test_samples_move_on_and_ranks_join_after_a_node_is_lost() -> None:
    """The program compares the samples and the rounds of all ranks after each epoch."""
    outcome = train([str(EPOCHS)], "--ranks", "2", limit=90.0)
    ends = sorted(line.partition(":")[0] for line in outcome.out.splitlines())
    assert ends == [f"rank {i} of 4" for i in range(4)], outcome.text


@pytest.mark.release
def test_a_checkpoint_is_complete_although_a_node_is_lost_while_it_is_saved(
    tmp_path: Path,
) -> None:
    def run(nodes: int) -> tuple[list[str], str]:
        outcome = train([str(SAVING), str(tmp_path)], nodes=nodes, lost=nodes - 2)
        return sorted(outcome.out.splitlines()), outcome.text

    lines, text = run(3)
    saved = {line.partition(" has")[0] for line in lines if " has saved " in line}
    assert saved == {f"rank {rank} of {size}" for size in (2, 3) for rank in range(size)}, text
    # A new job of two nodes continues after the three steps of the newest checkpoint.
    lines, text = run(2)
    assert lines == ["rank 0 of 2: 3, 7, {7}", "rank 1 of 2: 3, 7, {7}"], text


@pytest.mark.extended
def test_the_factor_of_lr_correction_follows_a_lost_and_a_joining_node() -> None:
    outcome = train([str(PROGRAMS / "corrected_job.py")], "--restart", "1", lost=0, limit=120)
    assert outcome.out.splitlines() == ["3 ranks"] * 3, outcome.text
