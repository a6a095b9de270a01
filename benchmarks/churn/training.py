"""The program of each node: trains the text model, and writes one line in a file for every step.

In every fifth step all ranks compute a sum whose correct value is known, and decide together
whether to stop.
"""

from __future__ import annotations

import json
import math
import os
import socket
import sys
import time
from pathlib import Path
from typing import Any

import torch

import gossip_hvd.torch as hvd
from benchmarks.gossiping import gossiping

sys.path.append(str(Path(__file__).resolve().parents[2] / "examples"))
import torch_text

BATCH = 4
KILOBYTES = 512
CHECK = 5
"""Steps between two sums."""


class Log:
    """The file of one rank; every line has the wall-clock time."""

    def __init__(self, folder: Path) -> None:
        self._file = (folder / f"{socket.gethostname()}-{os.getpid()}.jsonl").open("a")

    def write(self, what: str, **more: Any) -> None:
        """Write a line immediately, since this process may be killed."""
        self._file.write(json.dumps({"time": time.time(), "what": what, **more}) + "\n")
        self._file.flush()


def options_of(words: list[str]) -> dict[str, Any]:
    """Return the optimizer's options for the recipe on the command line, if there is one."""
    if words == ["diloco"]:
        return {"method": "diloco", "period": 20}
    return {"recipe": words[0]} if words else {"method": "crossover"}


def main() -> None:
    """Train until the time on the command line, in seconds since 1970; a recipe may follow."""
    folder, until = Path(sys.argv[1]), float(sys.argv[2])
    torch.set_num_threads(1)
    text = torch_text.data(KILOBYTES)[0].tensors[0]
    os.setpriority(os.PRIO_PROCESS, 0, 0)  # See ``WHILE_STARTING``.
    hvd.init()
    log = Log(folder)
    torch.manual_seed(0)
    model = torch_text.Transformer()
    adam = torch.optim.AdamW(model.parameters(), 2e-3)
    options = options_of(sys.argv[3:])
    optimizer = hvd.DistributedOptimizer(adam, model.named_parameters(), **gossiping(options))
    state = hvd.elastic.TorchState(model, optimizer, step=0, over=False)
    state.register_reset_callbacks([lambda: log.write("members", nodes=hvd.nodes())])

    @hvd.elastic.run
    def train(state: Any) -> None:
        while not state.over:
            draw = torch.Generator().manual_seed(state.step)
            of_all_ranks = torch.randint(len(text), (hvd.size() * BATCH,), generator=draw)
            samples = text[of_all_ranks[hvd.rank() :: hvd.size()]]
            optimizer.zero_grad()
            loss = torch_text.bits_per_byte(model, samples)
            (loss * math.log(2)).backward()
            optimizer.step()
            state.step += 1
            place = {"node": hvd.node(), "nodes": hvd.nodes(), "ranks": hvd.size()}
            log.write("step", step=state.step, loss=loss.item(), **place)
            if state.step % CHECK == 0:
                state.over = check_sum(log, state.step, time.time() > until)
            state.check_host_updates()

    log.write("ready")
    train(state)
    hvd.average_parameters(model)
    weights = torch.cat([p.detach().flatten() for p in model.parameters()])
    check_sum(log, state.step, True, float(weights.double().sum()))
    log.write("end", step=state.step)


def check_sum(log: Log, step: int, over: bool, value: float = 0.0) -> bool:
    """Sum numbers over all ranks, and write whether the sum is correct.

    Args:
        log: the file of this rank.
        step: equal on all ranks.
        over: whether this rank wants to stop.
        value: equal on all ranks.

    Returns:
        Whether any rank wants to stop.
    """
    # Each rank sets a bit of its own: the sum has as many bits as ranks took part, if each was
    # counted once. After a loss ``hvd.rank()`` may be new on some ranks and old on others.
    host = int(socket.gethostname().removeprefix("churn"))
    place = host * hvd.local_size() + hvd.local_rank()
    mine = torch.tensor([1.0, step, value, over, 2.0**place], dtype=torch.float64)
    total = hvd.allreduce(mine, op=hvd.Sum).tolist()
    return verify(log, step, value, total, hvd.size())


def verify(log: Log, step: int, value: float, total: list[float], n: int) -> bool:
    """Write whether the sums of ``n`` ranks are correct; returns whether any wants to stop."""
    expected = [n, n * step, n * value]
    correct = all(math.isclose(a, b, rel_tol=1e-12) for a, b in zip(total, expected, strict=False))
    correct = correct and int(total[4]).bit_count() == n
    log.write("sum" if correct else "wrong sum", step=step, total=total, expected=expected)
    return total[3] > 0


if __name__ == "__main__":
    main()
