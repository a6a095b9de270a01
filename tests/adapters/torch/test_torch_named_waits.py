"""Named operations that wait for a rank which has left, is in a debugger, or was stopped."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import pytest
from launch import Outcome, launch

pytestmark = pytest.mark.slow

PRELUDE = """
import os, pdb, signal, sys, time
import quick_torch, torch
import gossip_hvd.torch as hvd
from gossip_hvd.job import session

class Slow:
    def readline(self):
        time.sleep(15)
        return "continue\\n"

def debug():
    pdb.Pdb(stdin=Slow(), stdout=sys.stderr, nosigint=True).set_trace()

def stop(seconds):
    if os.fork() == 0:
        time.sleep(seconds)
        os.kill(os.getppid(), signal.SIGCONT)
        os._exit(0)
    os.kill(os.getpid(), signal.SIGSTOP)
    time.sleep(0.5)

hvd.init(node_size=1)
"""


@dataclass(frozen=True)
class Case:
    """One launch: the program that follows ``PRELUDE``, and how the job must end."""

    body: str
    ranks: int = 3
    code: int = 0
    says: tuple[str, ...] = ()
    printed: int = 0
    environ: dict[str, str] = field(default_factory=lambda: {"GOSSIP_HVD_STALL_TIMEOUT": "300"})
    scope: str = "node"


LEFT = "lacks ranks [{}], which have left: their program ended, or called sys.exit or shutdown."
LEAVE = """
if hvd.rank() == {0}:
    sys.exit(0)
hvd.allreduce(torch.ones({1}), name="late")
print("done")
"""
SHORT_TIMEOUTS = {"GOSSIP_HVD_STALL_TIMEOUT": "6", "GOSSIP_HVD_STALL_WARNING": "3"}
STOPS_EARLY = """
model = torch.nn.Linear(3, 1)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
for step in range(3 if hvd.rank() == 1 else 9):
    optimizer.zero_grad()
    loss = model(torch.ones(3))
    {each_step}
    loss.backward()
    optimizer.step()
{at_the_end}
"""
DEADLOCK = "OrderError: ranks wait for each other in different calls", "early stopping"

CASES = {
    "a rank merges early": Case(
        STOPS_EARLY.format(
            each_step="hvd.allreduce(loss.detach())", at_the_end="hvd.average_parameters(model)"
        ),
        ranks=2,
        code=1,
        says=(
            *DEADLOCK,
            "rank 0 waits for allreduce",
            "at: average_parameters",
        ),
    ),
    "a rank stops early in scope world": Case(
        STOPS_EARLY.format(
            each_step="hvd.allreduce(loss.detach())", at_the_end="hvd.average_parameters(model)"
        ),
        ranks=2,
        code=1,
        says=(*DEADLOCK, "to allreduce", "at: average_parameters"),
        scope="world",
    ),
    "a rank averages a metric early": Case(
        STOPS_EARLY.format(each_step="", at_the_end="hvd.allreduce(loss.detach(), name='test')"),
        ranks=2,
        code=1,
        says=(*DEADLOCK, "rank 1 waits for allreduce 'torch.test'"),
    ),
    "a rank joins, and the other merges": Case(
        STOPS_EARLY.format(
            each_step="", at_the_end="hvd.join() if hvd.rank() else hvd.average_parameters(model)"
        ),
        ranks=2,
        code=1,
        says=(*DEADLOCK, "rank 1 has joined", "rank 0 waits for ranks [1]", "stop_training"),
    ),
    "a rank joins, and the others' steps are slow": Case(
        STOPS_EARLY.format(
            each_step="hvd.rank() == 2 and step == 5 and time.sleep(6)",
            at_the_end="hvd.join()\nhvd.average_parameters(model)\nprint('done')",
        ),
        printed=3,
    ),
    "a rank ends early": Case(
        STOPS_EARLY.format(each_step="hvd.allreduce(loss.detach())", at_the_end=""),
        ranks=2,
        code=75,
        says=("rank 0 waits for allreduce", "has left: its program ended", "early stopping"),
    ),
    "a rank has left": Case(
        LEAVE.format(1, 3), code=1, says=("allreduce 'torch.late' " + LEFT.format(1),)
    ),
    "a rank has left in scope world": Case(
        LEAVE.format(1, 3),
        code=75,
        says=("to allreduce 'late'", "has left: its program ended", "early stopping"),
        scope="world",
    ),
    "the coordinator's own program has ended": Case(
        LEAVE.format(0, 100_000), code=1, says=("allreduce 'torch.late' " + LEFT.format(0),)
    ),
    "a rank has left, and others join": Case(
        "if hvd.rank() == 1:\n    sys.exit(0)\nhvd.join()\nprint('done')",
        code=1,
        says=("join " + LEFT.format(1),),
    ),
    "a rank has left without waiting for what it asked for": Case(
        "ones = torch.ones(2_000_000)\n"
        "if hvd.rank() == 1:\n"
        "    hvd.allreduce_async(ones, name='early', op=hvd.Sum)\n"
        "    hvd.shutdown()\n"
        "    sys.exit(0)\n"
        "time.sleep(8)\n"
        "assert hvd.allreduce(ones, name='early', op=hvd.Sum)[-1] == 3\n"
        "print('done')",
        printed=2,
    ),
    "a rank in a debugger": Case(
        "hvd.rank() == 1 and debug()\nhvd.allreduce(torch.ones(3))\nprint('done')",
        printed=3,
        environ=SHORT_TIMEOUTS,
    ),
    "a rank in a debugger, at a distance": Case(
        "two = hvd.add_process_set([2, 3])\n"
        "if hvd.rank() == 3:\n"
        "    debug()\n"
        "if hvd.rank() > 1:\n"
        "    hvd.allreduce(torch.ones(3), process_set=two)\n"
        "hvd.allreduce(torch.ones(3))\n"
        "print('done')",
        ranks=4,
        printed=4,
        environ=SHORT_TIMEOUTS,
    ),
    "the coordinator's process was stopped": Case(
        "hvd.rank() == 0 and stop(12)\nhvd.allreduce(torch.ones(3))\nprint('done')",
        printed=3,
        environ={"GOSSIP_HVD_STALL_TIMEOUT": "9"},
    ),
    "a message is damaged": Case(
        "hvd.allreduce(torch.ones(3))\n"
        "if hvd.rank() == 2:\n"
        "    session.current().operations._channel._post.send(0, b'[' * 40)\n"
        "time.sleep(60)",
        code=1,
        says=(
            "gossip_hvd: rank 0 raised; the job ends.",
            "ProtocolError: rank 2 sent 40 bytes that are no message of named operations: a head",
        ),
    ),
    "a rank computes for longer than the timeout": Case(
        "hvd.rank() == 2 and time.sleep(12)\nhvd.allreduce(torch.ones(3), name='x')\nprint('done')",
        printed=3,
        says=("waits for nobody: it is at <string>:",),
        environ=SHORT_TIMEOUTS,
    ),
}


@pytest.fixture(scope="module")
def seen(request: pytest.FixtureRequest) -> dict[str, Outcome]:
    """The results of all selected cases. Three launches run at a time, because they mostly wait."""
    wanted = [
        item.callspec.params["name"]
        for item in request.session.items
        if isinstance(item, pytest.Function) and item.path == request.path
        if "callspec" in vars(item)
    ]

    def run(name: str) -> Outcome:
        case = CASES[name]
        environ = {**case.environ, "GOSSIP_HVD_SCOPE": case.scope}
        return launch(PRELUDE + case.body, case.ranks, limit=100, environ=environ)

    with ThreadPoolExecutor(3) as pool:
        return dict(zip(wanted, pool.map(run, wanted), strict=True))


@pytest.mark.release(except_rows="a rank merges early|and the other merges")
@pytest.mark.parametrize("name", CASES)
def test_a_named_operation_that_lacks_a_rank(name: str, seen: dict[str, Outcome]) -> None:
    outcome, case = seen[name], CASES[name]
    assert outcome.code == case.code, outcome.text
    assert outcome.out.count("done") == case.printed, outcome.text
    for words in case.says:
        assert words in outcome.err, outcome.text
    assert outcome.err.count("None of these waits can end") <= 1, outcome.text
    assert outcome.left == ()


def test_sigterm_leaves_the_record_of_the_latest_session(tmp_path: object) -> None:
    body = """
hvd.shutdown()
hvd.init(node_size=1)
time.sleep(0.5)
os.kill(os.getpid(), signal.SIGTERM)
time.sleep(60)
"""
    environ = {"GOSSIP_HVD_RECORD_DIR": str(tmp_path)}
    outcome = launch(PRELUDE + body, 1, launcher="python", limit=60, environ=environ)
    assert outcome.code in (143, -15), outcome.text
    with open(f"{tmp_path}/record00000.jsonl") as file:
        head = json.loads(file.readline())
    assert (head["state"], head["why"][:7]) == ("computing", "SIGTERM")
