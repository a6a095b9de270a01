"""The sparse recipe trains wherever the plain program leaves 1 GB free; on simulated GPUs."""

from __future__ import annotations

import os
import sys
import tracemalloc
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
from gpu import memory, strict_device
from gpu.allocator import GpuMemory
from gpu.memory import GB, MODELS, Job, Qwen, without_values
from installed import needs
from launch import HELPERS, PROGRAMS, ROOT
from ports import free_port
from run_commands import RunMachines

from gossip_hvd.anywhere import backend
from gossip_hvd.buffer import device
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import Crossover
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.simulate import Simulation
from gossip_hvd.torch.core.device import cuda, footprint
from gossip_hvd.torch.core.device.tensor_memory import TorchMemory
from gossip_hvd.torch.core.model.resuming import load_part, steps_of

pytestmark = needs("torch", "2.4", "weak references to storages, and kernels for meta tensors")

SMALL = Qwen(512, 64, 128, 64, tied=True, layers=1)


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "lora", "weights"),
    [
        (MODELS["1.5 B"], False, 1_543_714_304),
        (MODELS["7 B"], True, 40_370_176),
        (replace(MODELS["7 B"], layers=1), False, 1_323_056_128),  # with its tables of 1.1 GB
    ],
    ids=["1.5 B", "7 B with LoRA", "7 B with one layer"],
)
def test_real_models_train_and_merge_with_one_gigabyte(model, lora, weights):
    full, roomy = memory.measure(model, lora=lora, traced=False)
    size = weights * (4 if lora else 2)
    assert full.trained == size
    assert full.kept < 1e6
    assert full.peak <= full.promised < 0.7 * GB
    assert roomy.peak <= roomy.kept + roomy.promised
    # Each of the three arrays is in one place.
    assert (full.arrays, roomy.arrays) == (pytest.approx(3 * size, 1e-3), 0)
    assert roomy.kept == pytest.approx(3 * size, 1e-2)
    assert full.pcie == pytest.approx(5.2 * size, 0.02)
    assert roomy.pcie < 0.04 * size


@pytest.fixture
def job():
    with without_values():
        yield Job(SMALL, (10 * GB, 10 * GB), lora=False)


def arrays_on_gpu(job):
    """Take a step; return how many copies of the weights the first node's GPU keeps then."""
    job.step()
    node = job.nodes[0]
    size = node.engine.layout.nbytes
    on_gpu = 3 - node.host_arrays // size
    assert 0 <= node.gpu.live - node.plain - on_gpu * size < size
    return on_gpu


def leave_free(node, arrays):
    """Let the program's peak leave 1 GB, and twice the bytes of so many arrays."""
    node.activations = 9 * GB - int(2 * arrays * node.engine.layout.nbytes)


def test_arrays_take_half_of_the_room_and_leave_when_the_programs_peak_grows(job):
    node = job.nodes[0]
    leave_free(node, 3.5)
    assert [arrays_on_gpu(job) for _ in range(3)] == [0, 3, 3]
    leave_free(node, 1.5)
    assert arrays_on_gpu(job) == 1
    assert node.engine.ctx.values._replicas.bytes_on_device, "the lead saves most traffic"
    leave_free(node, 0.25)
    assert arrays_on_gpu(job) == 0
    node.activations = 0
    node.gpu.peak = node.gpu.live  # Programs that log their peak reset it.
    assert arrays_on_gpu(job) == 0


def test_arrays_stay_on_the_host_until_a_whole_step_has_shown_the_peak(job, monkeypatch):
    weight = mock.Mock(has_computed_whole=False)
    session = mock.Mock(**{"current.return_value.service.return_value": weight})
    monkeypatch.setattr("gossip_hvd.torch.core.device.device_memory.session", session)
    assert [arrays_on_gpu(job) for _ in range(2)] == [0, 0]
    weight.has_computed_whole = True
    assert arrays_on_gpu(job) == 3


def test_an_evaluation_after_a_merge_has_the_whole_gpu(job):
    node = job.nodes[0]
    leave_free(node, 3.5)
    assert [arrays_on_gpu(job) for _ in range(2)] == [0, 3]
    job.merge()
    assert node.host_arrays == 3 * node.engine.layout.nbytes
    assert [arrays_on_gpu(job) for _ in range(2)] == [0, 3]


def test_arrays_leave_when_another_process_takes_the_memory(job):
    assert [arrays_on_gpu(job) for _ in range(2)] == [0, 3]
    job.nodes[0].gpu.limit = job.nodes[0].plain + GB
    assert arrays_on_gpu(job) == 0


def test_arrays_stay_on_the_host_if_the_user_says_so(job, monkeypatch):
    monkeypatch.setenv("GOSSIP_HVD_OFFLOAD", "always")
    assert [arrays_on_gpu(job) for _ in range(3)] == [0, 0, 0]


def test_an_array_that_the_allocator_refuses_stays_on_the_host(job):
    node = job.nodes[0]
    job.step()
    node.gpu.limit = node.gpu.live
    with mock.patch.object(memory.MetaStreams, "capacity", return_value=100 * GB):
        node.engine.ctx.values.place_arrays()
    assert node.host_arrays == 3 * node.engine.layout.nbytes


@pytest.mark.parametrize(("arrays", "copies"), [(3.5, 0), (4.5, 1)])
def test_fault_tolerance_keeps_its_copy_on_the_gpu_only_if_there_is_room(job, arrays, copies):
    node = job.nodes[0]
    leave_free(node, arrays)
    assert [arrays_on_gpu(job) for _ in range(2)] == [0, 3]
    before = node.gpu.live
    snapshot = node.engine.ctx.values.snapshot_in_place(WEIGHTS)
    node.engine.device.synchronize()
    assert node.gpu.live - before == copies * node.engine.layout.nbytes, snapshot


def test_a_merge_and_a_broadcast_take_a_fixed_piece_of_the_host(monkeypatch):
    def broadcast():
        engines = run.engines
        run.run([one.before_broadcast(edited=False, whole=True) for one in engines])
        run.values(1)[...] = run.values(0)
        for engine in engines:
            engine.after_broadcast()

    monkeypatch.setattr(device, "BATCH", 1 << 14)
    run = Simulation.of_vector(2, memory.METHOD, 1 << 20, slots=())
    for _ in range(2):
        run.step(lambda node, weights: np.add(weights, node + 1, out=weights))
    for operation in (lambda: run.run([one.average() for one in run.engines]), broadcast):
        tracemalloc.start()
        operation()
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert peak < run.layout.nbytes / 8
        for engine in run.engines:
            assert engine.ctx.values.arrays["shared"].tobytes() == run.values(0).tobytes()
        run.step(lambda node, weights: np.add(weights, node + 1, out=weights))


def test_the_commit_of_a_skipped_step_takes_a_fixed_piece_of_the_host(monkeypatch):
    monkeypatch.setattr(device, "BATCH", 1 << 14)
    for edit in (0, 4):
        run = Simulation.of_vector(2, memory.METHOD, 1 << 20, slots=())
        engine = run.engines[0]
        run.values(0)[...] = 1
        engine.defer()
        engine.deferred.now[WEIGHTS].view(run.values(1).dtype)[...] = 3
        weights = engine.memory[WEIGHTS].view(run.values(1).dtype)
        weights[-1] += edit
        tracemalloc.start()
        engine.commit()
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert peak < run.layout.nbytes / 10
        assert (weights[:-1] == 3).all()
        assert weights[-1] == 3 + edit


def test_a_machine_that_returns_needs_no_room_for_a_second_state_of_its_optimizer():
    card = GpuMemory()
    with without_values(), memory.using(card):
        weights = MODELS["1.5 B"].base()
        optimizer = torch.optim.AdamW(weights)
        card.limit = 4 * card.live + GB  # with gradients and two moments
        for step in (7.0, 9.0):  # It loads the whole state, and then that of the step of its join.
            state = {}
            for i, weight in enumerate(weights):
                moment = torch.zeros(1, dtype=weight.dtype).expand(weight.shape)
                state[i] = {"step": torch.tensor(step), "exp_avg": moment, "exp_avg_sq": moment}
            held = optimizer.state_dict()  # as the serializer holds it
            with mock.patch.object(card, "up", 0):
                load_part(optimizer, held | {"state": state})
                assert card.up == 2 * sum(weight.nbytes for weight in weights)
    assert steps_of(optimizer) == 9


def test_the_simulated_gpu_refuses_what_exceeds_its_limit():
    gpu = GpuMemory(100)
    gpu.add(first := torch.empty(20))
    gpu.add(first[1:])
    with pytest.raises(torch.cuda.OutOfMemoryError):
        gpu.add(torch.empty(6))
    del first
    assert (gpu.live, gpu.peak) == (0, 80)


def test_the_capacity_counts_pytorchs_cache_and_its_limit(monkeypatch):
    streams = SimpleNamespace(device=torch.device("cuda", 0))
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (3 * GB, 24 * GB))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: 15 * GB)
    for fraction, capacity in ((1.0, 18 * GB), (0.5, 12 * GB)):
        allowed = mock.Mock(return_value=fraction)
        monkeypatch.setattr(torch.cuda, "get_per_process_memory_fraction", allowed, raising=False)
        assert cuda.Streams.capacity(streams) == capacity


# Before the first step -------------------------------------------------------------------------


def write_linux_files(root: Path, limits: dict[str, object]) -> None:
    """A process in the cgroup ``job/task``; every group has 1 GB in use, beside cached files."""
    (root / "proc/self").mkdir(parents=True)
    (root / "proc/self/cgroup").write_text("0::/job/task\n")
    for name, limit in limits.items():
        (group := root / "sys/fs/cgroup" / name).mkdir(parents=True, exist_ok=True)
        (group / "memory.max").write_text(f"{limit}\n")
        (group / "memory.stat").write_text(f"anon {GB}\nfile {5 * GB}\n")


@pytest.mark.parametrize(
    ("limits", "free"),
    [({}, 64), ({"": 8 * GB}, 7), ({"job": 16 * GB, "job/task": "max"}, 15), ({"": 99 * GB}, 64)],
)
def test_free_host_memory_is_that_of_the_container(tmp_path, monkeypatch, limits, free):
    monkeypatch.setattr(footprint, "ROOT", tmp_path)
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(available=64 * GB))
    monkeypatch.setattr("psutil.swap_memory", lambda: SimpleNamespace(free=2 * GB))
    write_linux_files(tmp_path, limits)
    assert footprint.free_host_bytes() == (free + 2) * GB


@pytest.fixture
def check(monkeypatch):
    """Checks the 1.5 B model before its first step, with so many GB on the GPU and the host."""

    def check(gpu, host, *, ranks=1, method=memory.METHOD, optimizer=torch.optim.AdamW):
        monkeypatch.setattr(footprint, "free_host_bytes", lambda: int(host * GB))
        monkeypatch.setattr(footprint.ranks, "local_size", lambda: ranks)
        session = SimpleNamespace(
            roster=SimpleNamespace(stays_alone=False), node_ranks=range(ranks)
        )
        model = SimpleNamespace(method=method, session=session, sharded=False)
        card = GpuMemory(int((gpu or 80) * GB))
        with without_values(), memory.using(card):
            weights = MODELS["1.5 B"].base()
            held = memory.device_memory_of(weights, card)
        if gpu is None:  # The model spans several GPUs.
            held = mock.Mock(TorchMemory, layout=held.layout)
        footprint.check_memory(model, held, weights, optimizer(weights, 0.1))

    return check


def test_what_cannot_fit_is_refused_and_what_would_is_named(check, monkeypatch):
    check(gpu=13.35, host=9.3)
    with pytest.raises(ConfigError, match=r"up to 671 MB on the GPU.*leave 150 MB. Free 521 MB"):
        check(gpu=12.5, host=64)
    check(gpu=12.5, host=64, optimizer=torch.optim.SGD)
    with pytest.raises(ConfigError, match=r"9\.26 GB of host.*3\.26 GB more.*than 1,000,0"):
        check(gpu=24, host=6)
    with pytest.raises(ConfigError, match=r"18\.5 GB of host"):  # Each rank has a whole lead.
        check(gpu=24, host=16, ranks=4)
    check(gpu=12.5, host=6, method=Crossover())
    monkeypatch.setenv("GOSSIP_HVD_CHECKS", "off")
    check(gpu=12.5, host=6)


def test_run_says_what_it_adds_and_does_not_restart_a_refused_program(check, monkeypatch, capfd):
    folder = mock.Mock()
    monkeypatch.setattr(footprint, "backend", backend.AnywhereBackend)
    monkeypatch.setattr(backend, "current_run", lambda: folder)
    monkeypatch.setattr("gossip_hvd.anywhere.supervisor.unattached.current_run", lambda: folder)
    with mock.patch.object(backend, "tell_at_start") as tell:
        check(gpu=24, host=64)
        check(gpu=None, host=64)
    assert [call.args[1] for call in tell.call_args_list] == [
        "The sparse recipe takes 9.26 GB of host memory, or of the GPU's if there is room, and up "
        "to 671 MB more on a GPU.",
        "The sparse recipe takes 12.3 GB of host memory.",
    ]
    with pytest.raises(SystemExit, match="2"):
        check(gpu=24, host=6)
    folder.write.assert_called_once_with("refused.json", mock.ANY)
    assert "as with LoRA" in capfd.readouterr().err


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.skipif(not strict_device.is_supported(), reason="this PyTorch has no Python devices")
def test_full_gpus_skip_merge_save_and_take_a_lost_machine_back(tmp_path):
    """Both GPUs refuse every byte beyond the plain program's peak and "1 GB"."""
    environ = {"PYTHONPATH": os.pathsep.join(map(str, (ROOT, ROOT / "tests", HELPERS)))}
    program = sys.executable, PROGRAMS / "full_gpu.py"
    with RunMachines(tmp_path) as machines:
        plain = machines.start("plain", *program, environ=environ).ends().text.split()[-1]
        words = "--restart", "1", "--", *program, plain
        a = machines.run("a", *words, environ=environ, LISTEN=machines.settings["MEET"])
        a.wait_for("waiting for 1 more")
        own_port = f"127.0.0.1:{free_port()}"  # Or b might take the port of a.
        b = machines.run("b", *words, "dies", environ=environ, LISTEN=own_port)
        for one in (a, b):
            one.ends(limit=120)
    assert "has joined the running job" in b.text
    assert len(a.lines("merged")) == 1
    assert a.lines("merged") == b.lines("merged")
    assert a.text.count("takes 12.6 MB of host memory") == 1, a.text
    for one in (a, b):
        assert 0 < int(one.lines("added")[0].split()[1]) < 0.7 * GB, one.text
