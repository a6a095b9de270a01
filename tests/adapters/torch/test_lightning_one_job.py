"""What Lightning has besides the scenarios of ``test_one_job.py``, on machines that meet.

There are 96 rows, and a checkpoint is saved after every eighth step.
"""

from __future__ import annotations

import json
import shutil
import uuid

import numpy as np
import pytest
import warm
from launch import PROGRAMS, environment
from one_job_machines import Job, assert_one_model, rows_of, said, steps_of
from ports import free_port

pytestmark = pytest.mark.slow

PROGRAM, ALL_ROWS = PROGRAMS / "one_job_lightning.py", list(range(96))
BY_EPOCHS = {"max_steps": -1, "max_epochs": 2}


def run(folder, common=(), a=(), b=(), *, well=True, speeds=(None, None)):
    """Run two machines to their end."""
    with Job("lightning", folder) as job:
        both = [
            job.run(name, {**dict(common), **dict(own)}, **({"SPEED": speed} if speed else {}))
            for name, own, speed in zip("ab", (a, b), speeds, strict=True)
        ]
        if well:
            assert_one_model(*both)
        return [one.ends(well) for one in both]


def rows(machines, steps):
    return sorted(row for one in machines for row in rows_of(one, steps))


def wipe(folder):
    """Give a machine a new disk, but keep its output."""
    for name in ("saved", "best"):
        shutil.rmtree(folder / name, ignore_errors=True)


def saved_in(folder):
    return sorted(path.name for path in (folder / "saved").iterdir())


def head_alone(machines, steps):
    """Train the model of ``one_job_torch.py`` on the rows of all machines, as one batch a step."""
    import torch

    points = torch.from_numpy(np.random.RandomState(0).randn(96, 8).astype(np.float32))
    with torch.random.fork_rng([]):
        torch.manual_seed(0)
        features = torch.nn.Linear(8, 256)(points).detach() / 8
        torch.manual_seed(0)
        head = torch.nn.Linear(256, 1)
    optimizer = torch.optim.AdamW(head.parameters())
    for step in range(steps):
        batch, optimizer.param_groups[0]["lr"] = rows(machines, [step]), 0.02 / (1 + step / 10)
        optimizer.zero_grad()
        (head(features[batch]) - points[batch].sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
    return head.weight.sum().item()


@pytest.mark.release
def test_no_ordinary_step_waits_for_the_other_machine(tmp_path):
    common = {"steps": 8, "gossip": {"method": "local_sgd", "period": 8}, "saves every": 1e6}
    common["trainer"] = {"max_time": {"days": 1}}
    with Job("lightning", tmp_path) as job:
        a, b = job.run_both(common, b={"waits for": f"{tmp_path / 'go'}"})
        a.wait_for('"step": 5')
        (tmp_path / "go").touch()
        assert_one_model(a, b)


@pytest.mark.release
def test_batches_of_8_and_16_with_a_checkpoint_that_is_on_one_disk(tmp_path):
    common, a, b = {"data": "sampler"}, {"batch": 8}, {"batch": 8, "accumulation": 2}
    first = run(tmp_path, {**common, "steps": 10, "gossip": {"method": "allreduce"}}, a, b)
    assert said(first[0], "head")[-1]["sum"] == pytest.approx(head_alone(first, 10), abs=1e-4)
    assert rows(first, range(4)) == rows(first, range(4, 8)) == ALL_ROWS
    assert [len(rows_of(one, [0])) for one in first] == [8, 16]
    assert [said(one, "rounds") for one in first] == [[{"count": 10}]] * 2
    wipe(tmp_path / "a")
    common |= {"steps": 12, "resume": "saved/last.ckpt", "pickles": True}
    a, b = run(tmp_path, common, {**a, "seed": 1}, b)
    assert steps_of(a) == steps_of(b) == [8, 9, 10, 11]
    assert rows([a, b], range(8, 12)) == ALL_ROWS
    assert steps_of(a, "loaded") == [8], "the module's own entries travel too"
    assert "keeps its own only for pickle" in b.text
    assert said(a, "rounds") == [{"count": 12}]


@pytest.mark.release
def test_a_checkpoint_that_no_machine_has_is_an_error(tmp_path):
    for one in run(tmp_path, {"resume": "saved/typo.ckpt"}, well=False):
        assert "not found on any machine: saved/typo.ckpt" in one.text
        assert not steps_of(one)


@pytest.mark.release
def test_a_slow_machine_accumulates_less_also_after_a_resume(tmp_path):
    common, speeds = {"batch": 2, "accumulation": 3}, (None, "1/3")
    first = run(tmp_path, {**common, "steps": 8}, speeds=speeds)
    assert [len(rows_of(one, [0])) for one in first] == [6, 2]
    wipe(tmp_path / "b")
    again = run(tmp_path, {**common, "steps": 14}, speeds=speeds)
    assert steps_of(again[1]) == list(range(8, 14))
    assert sorted(rows(first, range(8)) + rows(again, range(8, 12))) == ALL_ROWS


@pytest.mark.release
def test_the_speed_auto_runs_no_pass_before_training_and_names_the_other_way(tmp_path):
    common = {"batch": 8, "steps": 2}
    a, b = run(tmp_path, common, speeds=("auto", "auto"))
    assert [len(rows_of(one, [0])) for one in (a, b)] == [8, 8]
    assert "Use --same-batch" in b.text
    assert said(a, "begin") == said(b, "begin")
    assert said(a, "rounds") == [{"count": 2}]


@pytest.mark.release
def test_metrics_that_differ_give_one_best_model_one_rate_and_one_stop(tmp_path):
    """Alone, a would find its best after step 4 and b never. The means are 5, 4, 3, 3.5, 4."""
    a, b = run(
        tmp_path,
        {"steps": 36, "data": "sampler"},
        {"scores": [1, 2, 3, 5, 7, 9, 9, 9, 9]},
        {"scores": [9, 6, 3, 2, 1, 0, 0, 0, 0], "way": "last callback"},
    )
    assert steps_of(a, "evaluated") == [4, 8, 12, 16, 20]
    assert all(sorted(one["rows"]) == ALL_ROWS[:8] for one in said(b, "evaluated"))
    heads = [[one["head"] for one in said(machine, "evaluated")] for machine in (a, b)]
    assert heads[0] == heads[1]
    best = [{"name": "step=12.ckpt", "score": 3.0, "head": heads[0][2]}]
    assert said(a, "best") == said(b, "best") == best
    for one in (a, b):
        assert [step["rate"] for step in said(one, "step")] == [0.02] * 16 + [0.01] * 4
    assert "the validation metric 'score' differs between the machines" in a.text


@pytest.mark.release
def test_a_new_disk_gets_the_best_checkpoint_and_the_patience_that_is_left(tmp_path):
    common = {"scores": [1, 2, 3, 4, 5, 6], "package": "pytorch_lightning"}
    pytest.importorskip("pytorch_lightning")
    first, _ = run(tmp_path, {**common, "steps": 8})
    wipe(tmp_path / "a")
    a, b = run(tmp_path, {**common, "steps": 24}, b={"resume": "saved/last.ckpt"})
    assert steps_of(a) == list(range(8, 16))
    assert said(a, "best") == said(b, "best") == said(first, "best")


@pytest.mark.release
def test_one_machines_clock_saves_and_stops_all(tmp_path):
    common = {"steps": 12_000, "pause": 0.02}
    limit = {"trainer": {"max_time": {"seconds": 2}}}
    a, _ = run(tmp_path, common, {"saves every": 1e6, **limit}, {"saves every": 0.5})
    assert steps_of(a)[-1] < 200
    assert saved_in(tmp_path / "a") == saved_in(tmp_path / "b") != []


@pytest.mark.release
def test_a_callback_that_saves_on_one_machine_and_a_second_gossip_callback(tmp_path):
    a, _ = run(tmp_path, {"steps": 7, "way": "twice", "pause": 0.02}, {"saves after": 2})
    assert "alone.ckpt" in saved_in(tmp_path / "a")
    assert "last.ckpt" in saved_in(tmp_path / "b")
    assert said(a, "rounds") == [{"count": 7}]


@pytest.mark.release
def test_request_stop_saves_on_all_and_the_epoch_goes_on_afterwards(tmp_path):
    first = run(tmp_path, {"steps": 120, "pause": 0.05}, b={"requests stop": 1})
    done = len(steps_of(first[0]))
    assert all(f"the checkpoint of step {done} is" in one.text for one in first)
    end = done // 12 * 12 + 12
    again = run(tmp_path, {"steps": end})
    assert steps_of(again[0])[0] == done
    assert rows(first + again, range(end - 12, end)) == ALL_ROWS


@pytest.mark.release
def test_sigterm_lets_a_machine_save_and_leave_and_the_tracker_passes_on(tmp_path):
    with Job("lightning", tmp_path, ON_NODE_LOSS="continue") as job:
        signal = {"killed at": 1, "signal": "SIGTERM"}
        a, b = job.run_both({"steps": 60, "pause": 0.05}, signal)
        assert a.ends(well=False).process.returncode == 143, a.text
        b.ends()
    assert f"the checkpoint of step {len(steps_of(a))} is" in a.text
    assert "last.ckpt" in saved_in(tmp_path / "a")
    assert steps_of(b) == list(range(60))
    assert len(said(b, "tracker")) == 1
    assert b.text.index("@tracker") > b.text.index("the checkpoint of step")
    assert steps_of(b, "log")[-1] == 59


@pytest.mark.release
def test_data_of_their_own_stays_whole_and_needs_a_number_of_steps(tmp_path):
    a, b = {"rows": [0, 40]}, {"rows": [40, 96]}
    for one in run(tmp_path, {"trainer": BY_EPOCHS}, a, b, well=False):
        assert "differ in the number of steps of an epoch: their ranks have [10, 14]" in one.text
    first, _ = run(tmp_path, {"steps": 12}, a, b)
    assert sorted(rows_of(first, range(10))) == ALL_ROWS[:40]


@pytest.mark.release
@pytest.mark.parametrize("data", ["loader", "subset"])
def test_equal_parts_that_the_script_has_made_are_not_divided_again(data, tmp_path):
    both = run(tmp_path, {"steps": 12, "data": data}, {"rows": [0, 48]}, {"rows": [48, 96]})
    assert rows(both, range(12)) == ALL_ROWS
    assert "same batches" not in both[0].text


@pytest.mark.release
def test_several_loaders_are_divided_too(tmp_path):
    both = run(tmp_path, {"data": "two", "steps": 12}, b={"seed": 1})
    assert rows(both, range(12)) == ALL_ROWS


@pytest.mark.release
def test_the_stream_that_runs_out_last_ends_the_epoch_for_all(tmp_path):
    common = {"data": "stream", "trainer": BY_EPOCHS, "pause": 0.02}
    a, b = run(tmp_path, common, {"rows": [0, 16]}, {"rows": [16, 96]})
    assert 40 <= len(steps_of(a)) <= 42
    assert set(rows_of(a, range(4))) == set(range(16))
    assert set(rows_of(b, range(20))) == set(range(16, 96))


@pytest.mark.release
def test_gossip_strategy_resumes_from_the_furthest_and_saves_on_every_machine(tmp_path):
    pytest.importorskip("horovod")
    first = run(tmp_path, {"way": "strategy", "steps": 8})
    wipe(tmp_path / "a")
    again = run(tmp_path, {"way": "strategy", "steps": 16}, {"seed": 1})
    assert steps_of(again[0]) == list(range(8, 16))
    assert sorted(rows(first, range(8)) + rows(again, range(8, 12))) == ALL_ROWS
    assert said(again[0], "begin")[0]["loss"] < said(first[0], "begin")[0]["loss"]
    assert saved_in(tmp_path / "a") == saved_in(tmp_path / "b")


@pytest.mark.release
def test_gossip_strategy_joins_a_running_job(tmp_path):
    pytest.importorskip("horovod")
    endless = {
        "way": "strategy",
        "steps": 12_000,
        "pause": 0.05,
        "trainer": {"limit_val_batches": 1},
    }
    with Job("lightning", tmp_path, ON_NODE_LOSS="continue") as job:
        a, b = job.run_both(endless, {"killed at": 2})
        a.ends(well=False)
        b.wait_for('"step": 6')
        again = job.run("a", {**endless, "stops after": 25, "seed": 1})
        assert_one_model(again, b)
    start = steps_of(again)[0] // 12 * 12 + 12
    assert rows([again, b], range(start, start + 12)) == ALL_ROWS


@pytest.mark.release
def test_a_resume_with_weight_averaging_and_a_schedule_by_estimated_steps(tmp_path):
    common = {"estimates": True, "averages": True, "trainer": {**BY_EPOCHS, "max_epochs": 3}}
    common["trainer"] |= {"enable_progress_bar": True, "limit_val_batches": 1}
    first = run(tmp_path, {**common, "killed at": 18}, well=False)
    assert said(first[0], "estimate") == [{"steps": 36}]
    wipe(tmp_path / "a")
    again = run(tmp_path, common)
    assert steps_of(again[0]) == list(range(16, 36))
    assert sorted(rows(first, range(12, 16)) + rows(again, range(16, 24))) == ALL_ROWS
    rates = [[one["rate"] for one in said(machine, "step")] for machine in again]
    assert rates[0] == rates[1]


@pytest.mark.release
def test_lightnings_own_launcher_beside_a_single_device(tmp_path):
    options = {"steps": 8, "scores": [3, 2], "trainer": {"devices": 2, "strategy": "ddp"}}
    with Job("lightning", tmp_path) as job:
        a = job.run("a", {**options, "trainer": {}})
        b = job.run("b", options)
        ends = [end for one in (b, a) for end in said(one.ends(limit=120), "end")]
    assert ends == ends[:1] * len(ends)
    assert rows([a, b], range(8)) == ALL_ROWS
    validated = [one["rows"] for one in said(b, "evaluated") if one["step"] == 4]
    assert sorted(validated[0] + validated[1]) == ALL_ROWS[:8]
    assert "same batches" not in a.text


def sharded(job, name, options):
    """Start the two ranks of a machine, as an external launcher would."""
    place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": f"{free_port()}"}
    command = *warm.python("lightning", {}), PROGRAM, json.dumps({**options, "way": "sharded"})
    return [
        job.start(name, *command, environ=environment(uuid.uuid4().hex) | place | {"LOCAL_RANK": r})
        for r in "01"
    ]


@pytest.mark.release
def test_fsdp2_shards_inside_each_machine_and_resumes_with_a_new_disk(tmp_path):
    pytest.importorskip("torch", minversion="2.6")
    pytest.importorskip("lightning", minversion="2.3")
    runs = []
    for steps in (8, 12):
        with Job("lightning", tmp_path) as job:
            options = {"steps": steps, "batch": 2, "gossip": {"method": "crossover"}}
            ranks = sharded(job, "a", {**options, "seed": steps})
            ranks[0].wait_for("gossip_hvd: ")
            ranks += sharded(job, "b", options)
            assert_one_model(*ranks)
        runs += ranks
        wipe(tmp_path / "a")
    assert steps_of(runs[4]) == [8, 9, 10, 11]
    assert rows(runs, range(12)) == ALL_ROWS
    assert said(runs[4], "head")[0] == said(runs[0], "head")[-1]


@pytest.mark.release
def test_a_machine_returns_to_a_sharded_job(tmp_path):
    pytest.importorskip("torch", minversion="2.6")
    pytest.importorskip("lightning", minversion="2.3")
    options = {"steps": 12_000, "batch": 2, "pause": 0.2}
    with Job("lightning", tmp_path, ON_NODE_LOSS="continue") as job:
        lost = sharded(job, "a", {**options, "killed at": 2})
        lost[0].wait_for("gossip_hvd: ")
        ranks = sharded(job, "b", options)
        ranks[0].wait_for('"step": 5')
        ranks += sharded(job, "a", {**options, "stops after": 3, "seed": 1})
        assert_one_model(*ranks)
    assert steps_of(ranks[2])[0] > 5


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", ["DeepSpeedStrategy", "FSDPStrategy"])
def test_deepspeed_and_fsdp1_are_refused_before_their_setup(name):
    pl = pytest.importorskip("lightning.pytorch")
    from lightning.pytorch.plugins.environments import LightningEnvironment

    from gossip_hvd.errors import ConfigError
    from gossip_hvd.torch.lightning import GossipCallback

    # Both need GPUs, so a strategy of the same name stands for them.
    strategy = type(name, (pl.strategies.SingleDeviceStrategy,), {"setup_environment": None})()
    quiet = {"logger": False, "enable_checkpointing": False, "max_steps": 1}
    # Without an environment, Lightning starts MPI to find out whether mpirun has launched it.
    quiet["plugins"] = LightningEnvironment()
    trainer = pl.Trainer(accelerator="cpu", strategy=strategy, callbacks=GossipCallback(), **quiet)
    with pytest.raises(ConfigError, match=r"use FSDP2 instead: strategy=ModelParallelStrategy\("):
        trainer.fit(pl.LightningModule(), [[0]])
