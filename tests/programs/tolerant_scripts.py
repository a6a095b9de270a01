"""Ordinary PyTorch scripts on machines that meet by address, and train on after a loss.

python tolerant_scripts.py [case_NAME ...]
"""

import itertools
import os
import random
import signal
import time
from functools import partial

import forked_machines
import torch
import torch._dynamo  # Otherwise each machine would import it with its optimizer.
from forked_machines import die, die_inside, main, require, say
from launch import SLOWER
from repeats import SOAK, soak_only

from benchmarks.gossiping import gossiping
from gossip_hvd.failures.exits import STALLED
from gossip_hvd.job import session, stopping
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.torch import ddp

KILLED, TERMINATED = -signal.SIGKILL, 143
SPARSE = {"recipe": "sparse", "compression_ratio": 20}
ENDS_THE_JOB = "the loss of a node will end it"

run_job = partial(forked_machines.run_job, ON_NODE_LOSS="continue")


def network():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 2))


def attached(**options):
    model = network()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    gossip = ddp.attach(model, optimizer, **gossiping(options))
    torch.manual_seed(ddp.rank())
    return model, optimizer, gossip


def step(model, *optimizers):
    loss = (model(torch.randn(8, 8)) - 1).square().mean()
    loss.backward()
    for optimizer in optimizers:
        optimizer.step()
        optimizer.zero_grad()
    return loss.item()


def say_weights(model):
    whole = [getattr(p, "full_tensor", p.detach)() for p in model.parameters()]
    say("weights", torch.cat([p.flatten() for p in whole]).tolist())


def require_one_model(ends):
    (first,), *others = (end.said("weights") for end in ends)
    assert all(other == [first] for other in others)


# Means --------------------------------------------------------------------------------------------


def killed_inside_means(seed):
    """In each operation one machine dies. Its result is the mean with that one, or without it."""
    names = ["average_parameters", "recalibrate", "consensus_distance", "checkpoint"]
    random.Random(seed).shuffle(names)
    victims = random.Random(seed).sample(range(len(names) + 2), len(names))

    def machine(number):
        norm, linear = torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 1, bias=False)
        model, value = torch.nn.Sequential(norm, linear), 2.0**number
        model.register_buffer("codebook", torch.zeros(2))
        optimizer = torch.optim.SGD(linear.parameters(), 0.1)
        gossip = ddp.attach(model, optimizer, method="crossover")

        def prepare():
            for tensor in (linear.weight, norm.bias, norm.running_mean, model.codebook):
                tensor.data.fill_(value)
            return gather_values(session.current().world, value, "the values")

        def average_parameters():
            gossip.average_parameters()
            say("copied", model.codebook[0].item())
            return [t.flatten()[0].item() for t in (linear.weight, norm.bias, norm.running_mean)]

        def recalibrate():
            ddp.recalibrate_batch_norm(model, [torch.full((4, 2), value)])
            return [norm.running_mean[0].item()]

        def checkpoint():
            gossip.save_checkpoint("saved")
            gossip.restore("saved")
            return [linear.weight[0, 0].item(), norm.running_mean[0].item()]

        operations = {
            "average_parameters": average_parameters,
            "recalibrate": recalibrate,
            "consensus_distance": lambda: [gossip.consensus_distance()],
            "checkpoint": checkpoint,
        }
        for name, victim in zip(names, victims, strict=True):
            every, found = die_inside(operations[name], prepare, f"{seed} {name}", number == victim)
            groups = torch.tensor(every), torch.tensor([v for v in every if v != 2.0**victim])
            right = [group.mean() for group in groups]
            if name == "consensus_distance":
                # After a loss the survivors take the mean of their weights, so measure them.
                now = gather_values(session.current().world, linear.weight[0, 0].item(), name)
                right = [2**0.5 * x.std(unbiased=False) for x in (groups[0], torch.tensor(now))]
            # A mean of gossiped weights is repeated, from the old mean on nodes that have got it.
            starts = itertools.product(*((own, right[0]) for own in groups[1]))
            repeated = [sum(start) / len(start) for start in starts if name == "average_parameters"]
            for i, one in enumerate(found):
                means = right + repeated if i == 0 else right
                assert any(abs(one - mean) < 1e-4 for mean in means), (name, found, right)
            say("found", found)

    ends = run_job(machine, len(names) + 2)
    require(ends, [KILLED if number in victims else 0 for number in range(len(ends))])
    first, second = (end for end in ends if not end.code)
    assert first.said("found") == second.said("found")
    assert first.said("copied") == second.said("copied")


def case_a_machine_dies_inside_each_mean():
    for seed in range(40 if SOAK else 1):
        killed_inside_means(seed)


def case_a_machine_dies_just_before_the_statistics_are_summed():
    from gossip_hvd.torch.core.model import averaging

    def machine(number):
        model = torch.nn.BatchNorm1d(2)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        gossip = ddp.attach(model, optimizer, method="crossover")
        model.running_mean.fill_(5.0 + number)
        if number:
            averaging._average = lambda *_: die()
        gossip.average_parameters()
        assert model.running_mean.tolist() == [5.0, 5.0]

    require(run_job(machine), [0, KILLED])


def case_rank_0_dies_just_before_its_buffers_are_copied():
    from gossip_hvd.torch.core.model import buffers

    def machine(number):
        model = torch.nn.Linear(2, 2)
        model.register_buffer("codebook", torch.zeros(2))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        gossip = ddp.attach(model, optimizer, method="crossover")
        model.codebook.fill_(number)
        if not number:
            buffers._copy_from_rank_0 = lambda _: die()
        gossip.average_parameters()
        assert model.codebook.tolist() == [1.0, 1.0]

    require(run_job(machine, 3), [KILLED, 0, 0])


# Features that involve the membership -------------------------------------------------------------


def case_two_optimizers_survive_a_loss():
    for options in (SPARSE, *soak_only({"recipe": "accurate"}, {})):

        def machine(number, options=options):
            model = network()
            first = torch.optim.SGD(model[0].parameters(), lr=0.1, momentum=0.5)
            second = torch.optim.AdamW(model[2].parameters(), lr=0.02)
            gossips = [ddp.attach(model, one, **gossiping(options)) for one in (first, second)]
            torch.manual_seed(number)
            if number == 0:  # It dies between the steps of the two.
                second.register_step_pre_hook(lambda *_: die() if len(losses) == 9 else None)
            losses = []
            for _ in range(40):
                losses.append(step(model, first, second))
            assert losses[-1] < losses[0] / 10
            for gossip in gossips:
                gossip.average_parameters()
            say_weights(model)

        ends = run_job(machine, 3)
        assert ENDS_THE_JOB not in require(ends, [KILLED, 0, 0])
        require_one_model(ends[1:])


def case_a_machine_returns_to_two_optimizers_and_stops_with_the_others():
    for options in (SPARSE, *soak_only({"recipe": "accurate"}, {})):

        def machine(number, options=options):
            model = network()
            first = torch.optim.SGD(model[0].parameters(), lr=0.1, momentum=0.5)
            second = torch.optim.AdamW(model[2].parameters(), lr=0.02)
            gossips = [ddp.attach(model, one, **gossiping(options)) for one in (first, second)]
            torch.manual_seed(number)
            for i in (steps := gossips[0].steps(10**6)):
                if (number, i) == (1, 5):
                    die()
                if number == 3 and i == steps.start + 10:
                    stopping.request_stop()
                step(model, first, second)
                if stopping.after_step():
                    break
                time.sleep(0.02)
            say("steps", [i, *(gossip.round for gossip in gossips)])
            for gossip in gossips:
                gossip.average_parameters()
            say_weights(model)

        ends = run_job(machine, 3, limit=60, returning=[1])
        require(ends, [0, KILLED, 0, 0])
        require_one_model([ends[0], *ends[2:]])
        assert ends[0].said("steps") == ends[2].said("steps") == ends[3].said("steps")


def case_unfreezing_survives_losses_before_and_after():
    for options in (SPARSE, *soak_only({})):

        def machine(number, options=options):
            model = network()
            model[0].requires_grad_(False)
            optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
            gossip = ddp.attach(model, optimizer, **gossiping(options))
            torch.manual_seed(number)
            for i in range(30):
                if i == 10:
                    model[0].requires_grad_(True)
                if (number, i) in ((0, 10), (2, 12)):
                    die()
                step(model, optimizer)
            gossip.average_parameters()
            assert not torch.equal(model[0].weight, network()[0].weight)
            say_weights(model)

        ends = run_job(machine, 4)
        assert ENDS_THE_JOB not in require(ends, [KILLED, 0, KILLED, 0])
        require_one_model(ends[1::2])


def case_what_needs_all_nodes_trains_and_says_so_once():
    def machine(number):
        model, optimizer, gossip = attached(
            method="gossip", topology="random_matching", nan_policy="skip"
        )
        for _ in range(3):
            step(model, optimizer)
        state = gossip.state_dict()
        step(model, optimizer)
        gossip.load_state_dict(state)
        assert gossip.round == 3
        operations, own = session.current().operations, torch.tensor([1.0 + number]).numpy()
        (members,) = operations.submit("add_process_set", None, ranks=(0, 2)).wait()[0].tolist()
        if number != 1:
            assert operations.compute("allreduce", None, [own], op="sum", members=members)[0] == [4]
            assert operations.compute("broadcast", None, [own], root=2, members=members)[0] == [3]
        assert operations.compute("allreduce", None, [own], op="sum")[0] == [6]
        say("done", True)
        session.current().world.barrier("all are done")
        if number == 1:
            die()
        for _ in range(100):
            step(model, optimizer)

    ends = run_job(machine, 3)
    require(ends, [1, KILLED, 1])
    for end in ends[::2]:
        assert end.said("done")
        assert end.text.count(ENDS_THE_JOB) == 1
        assert "Training continues" not in end.text
        assert "with nan_policy='skip' the job cannot continue without them" in end.text


def case_a_signal_ends_all_of_a_job_that_needs_all_nodes():
    def machine(number):
        model, optimizer, gossip = attached(**SPARSE)
        step(model, optimizer)
        gossip.load_state_dict(gossip.state_dict())
        ddp.on_terminate(lambda: say("saved", i))
        for i in range(100):
            if (number, i) == (1, 3):
                os.kill(os.getpid(), signal.SIGTERM)
            step(model, optimizer)

    ends = run_job(machine)
    assert require(ends, [TERMINATED] * 2).count(ENDS_THE_JOB) == 2
    assert ends[0].said("saved") == ends[1].said("saved") != []


def case_a_sharded_model_resumes_survives_a_loss_and_takes_the_machine_back():
    from torch.distributed.fsdp import fully_shard

    machines = 3 if SOAK else 2

    def machine(number):
        model = network()
        model[2].bias.requires_grad_(False)
        for module in (model[0], model):
            fully_shard(module, mesh=ddp.node_mesh())
        model[0].weight.data.add_(0.01 * number)  # The first machine's weights replace these.
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
        gossip = ddp.attach(model, optimizer, **SPARSE)
        torch.manual_seed(ddp.rank())
        if number < machines:
            gossip.save_checkpoint("saved")
            assert gossip.restore("saved")
        for i in (steps := gossip.steps(10**6)):
            if (number, i) == (0, 9):
                die()
            if number == machines and i == steps.start + 10:
                stopping.request_stop()
            say("loss", step(model, optimizer))
            if stopping.after_step():
                break
            time.sleep(0.05)
        gossip.average_parameters()
        say_weights(model)

    ends = run_job(machine, machines, ranks=2, limit=90, returning=[0])
    assert ENDS_THE_JOB not in require(ends, [KILLED] * 2 + [0] * 2 * machines)
    require_one_model(ends[2:])
    untrained = ends[2].said("loss")[0]
    assert all(end.said("loss")[-1] < untrained / 5 for end in ends[2:])
    assert all(end.said("loss")[0] < untrained / 2 for end in ends[-2:])


# Leaving and stopping -----------------------------------------------------------------------------


def case_after_sigterm_all_save_and_that_machine_leaves():
    def machine(number):
        model, optimizer, gossip = attached(**SPARSE)
        ddp.on_terminate(lambda: say("saved", [i, gossip.save_checkpoint("saved").name]))
        for i in range(30):
            if (ddp.rank(), i) in ((1, 5), (2, 15)):
                os.kill(os.getpid(), signal.SIGTERM)
            step(model, optimizer)
        gossip.average_parameters()

    ends = run_job(machine, 3, ranks=2)
    require(ends, [TERMINATED] * 4 + [0] * 2)
    first, second = ends[-1].said("saved")
    assert 5 <= first[0] < 15 <= second[0] < 25
    assert [end.said("saved") for end in ends] == [[first]] * 2 + [[first, second]] * 4


def case_one_request_stops_all_at_one_step_with_a_checkpoint():
    for on_loss in ("continue", "abort"):

        def machine(number, on_loss=on_loss):
            model, optimizer, gossip = attached(method="diloco", period=50, on_node_loss=on_loss)
            assert session.current().arguments["on_node_loss"] == on_loss
            ddp.on_terminate(lambda: say("saved", [i, gossip.save_checkpoint("saved").name]))
            for i in range(1000):
                if (number, i) == (1, 5):
                    ddp.request_stop("enough")
                step(model, optimizer)

        ends = run_job(machine)
        assert "has requested a stop: enough" in require(ends, [TERMINATED] * 2)
        assert len(ends[0].said("saved")) == 1
        assert ends[0].said("saved") == ends[1].said("saved")


def case_a_trainer_ends_its_loop_and_trains_again():
    def machine(number):
        model, optimizer, gossip = attached(**SPARSE)
        for requested in (3, 9, None):  # The second request comes too late for its loop.
            for i in range(10):
                step(model, optimizer)
                if decision := stopping.after_step():
                    say("decision", [requested, i, *decision])
                    break
                if (number, i) == (1, requested):
                    stopping.request_stop("a plateau", save=False)
            stopping.end_of_training()
        gossip.average_parameters()

    ends = run_job(machine)
    require(ends, [0, 0])
    ((loop, _, *decision),) = ends[0].said("decision")
    assert [loop, *decision] == [3, "rank 1 has requested a stop: a plateau", False, True, False]
    assert ends[0].said("decision") == ends[1].said("decision")


# Busy machines, and those with less work ----------------------------------------------------------


def case_a_busy_machine_is_waited_for_and_named():
    limit = 1.0 + SLOWER
    for on_loss in ("continue", "abort"):

        def upload():
            time.sleep(limit + 4)

        def machine(number):
            model, optimizer, gossip = attached(**SPARSE)
            watch = session.current().watch
            step(model, optimizer)
            watch.patience = type(watch.patience)(1.0, limit + 1, watch.patience.busy_for)
            if number == 0:
                upload()
            for _ in range(3):
                step(model, optimizer)
            gossip.average_parameters()
            say_weights(model)

        ends = run_job(machine, ON_NODE_LOSS=on_loss)
        require(ends, [0, 0])
        require_one_model(ends)
        assert "in upload" in ends[1].text
        assert "Rank 0 is alive and busy" in ends[1].text


def case_machines_that_wait_for_each_other_are_not_busy():
    def machine(number):
        ddp.init()
        current = session.current()
        current.watch.patience = type(current.watch.patience)(1.0, 1.0, 3600.0)
        current.world.barrier(f"a call of machine {number}")

    ends = run_job(machine)
    # If one is slower, it sees the other end first, and is alone in its call.
    assert STALLED in [end.code for end in ends], require(ends, [STALLED] * 2)
    assert any("waits too" in end.text and "a call of machine 0" in end.text for end in ends)


def case_a_machine_with_fewer_steps_leaves_and_says_so():
    for merges, options in ((True, SPARSE), (False, {"recipe": "accurate"})):

        def machine(number, merges=merges, options=options):
            model, optimizer, gossip = attached(**options)
            for _ in range(20 if number else 12):
                step(model, optimizer)
            if merges:
                gossip.average_parameters()
            say("rounds", gossip.round)

        ends = run_job(machine)
        require(ends, [int(merges), 0])
        assert ends[1].said("rounds") == [20]
        for end in ends:
            assert "rank 0 has run out of steps" in end.text, end.text
            assert "after 12 steps" in end.text


main(globals())
