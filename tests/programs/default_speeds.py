"""How ``run`` divides batches if nobody states a speed; see ``forked_machines``."""

from forked_machines import main, require, run_job, say

from gossip_hvd.adapter.speeds import ByDefault, agree_on_division
from gossip_hvd.job.shares import Batching
from gossip_hvd.torch import ddp


def fail(size):
    raise RuntimeError("no such pass")


def divide(machine):
    ddp.init()
    ByDefault.measures = True
    of_second = {
        "slow": {"measure": lambda size: 4.0},
        "a little slower": {"measure": lambda size: 1.1},
        "fails": {"measure": fail},
        "cannot measure": {},
        "declared": {"measure": fail, "speed": 0.5},
    }
    for name, options in of_second.items():
        options = options if machine else {"measure": lambda size: 1.0}
        division = agree_on_division(name, 1000, Batching(32, 1), common={}, **options)
        say("shares", division.shares)


def case_only_a_clearly_slower_machine_gets_fewer_samples():
    ends = run_job(divide)
    assert require(ends, [0, 0]).count("cannot be measured before training") == 1
    for end in ends:
        assert end.said("shares") == [[32, 8], [32, 32], [32, 32], [32, 32], [32, 16]], end.text


if __name__ == "__main__":
    main(globals())
