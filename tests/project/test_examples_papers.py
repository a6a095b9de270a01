"""Every experiment of the papers learns in its small form on real ranks, and resumes."""

import re
import shlex
import shutil
from importlib import import_module
from types import SimpleNamespace

import pytest
from installed import needs
from launch import ROOT, launch, with_packages

EXAMPLES = ROOT / "examples"

PRESETS = [
    "--paper crossover",
    "--paper pga --group-size 1",
    "--paper aga --group-size 1",
    "--paper gossipgrad",
]


def results_of(program, ranks, runs, folder, common, *, trains=True):
    """Return the output of these runs in one job, and the figure with which each ends."""
    lines = [f"{run} {common} --small --output {shlex.quote(f'{folder / run}')}" for run in runs]
    environ = with_packages("transformers", "pandas", "scipy", "sklearn")
    done = launch(EXAMPLES / "repeat.py", ranks, program, *lines, environ=environ, limit=180)
    assert (done.code, done.left) == (0, ()), done.text
    assert done.out.count("the authors report") == len(runs), done.text
    assert "could not find out whether" not in done.text
    assert done.out.count(" trains on ") == len(runs), done.text
    speed = re.search(r"loss .*, [\d,]+ (images|rows)/s, \d+% waiting for data", done.out)
    assert bool(speed) == trains, done.out
    return done.out, [*map(float, re.findall(r"model, (?:top-1|test loss) ([\d.]+)", done.out))]


@pytest.mark.release
@pytest.mark.slow
@needs("transformers", "4.46", "the network")
def test_resnet_under_pytorch(tmp_path):
    runs = [
        *PRESETS,
        "--paper crossover --group-size 2 --global-batch 128",
        *(f"{PRESETS[0]} --method {one}" for one in ("allreduce", "sgp")),
        *(f"{PRESETS[1]} --method {one}" for one in ("gossip", "local_sgd")),
        PRESETS[3],
    ]
    out, accuracies = results_of("resnet50", 4, runs, tmp_path, "--epochs 2 --pixels 16")
    assert min(accuracies) > 40, out
    assert out.count("epoch 2:") == len(runs) - 1, "the last run has resumed"
    assert out.count("Resuming") == 1
    assert accuracies[-1] == accuracies[3]


@pytest.mark.release
@pytest.mark.slow
@needs("keras", "3.5", "the ring shuffle")
def test_resnet_under_keras(tmp_path):
    out, accuracies = results_of("keras_resnet50", 2, PRESETS, tmp_path, "--epochs 2")
    assert min(accuracies) > 35, f"guessing gives 10\n{out}"
    assert out.count("epoch 2:") == len(PRESETS)

    out, resumed = results_of(
        "keras_resnet50", 2, PRESETS[:1], tmp_path, "--epochs 2", trains=False
    )
    assert "Resuming" in out
    assert "epoch 2:" not in out
    assert resumed == accuracies[:1]


@pytest.mark.release
@pytest.mark.slow
@needs("transformers", "4.46", "the model")
def test_bert_resumes_halfway_to_the_same_loss(tmp_path):
    methods = "gossip_aga", "gossip_pga", "allreduce", "gossip", "local_sgd"
    runs = [f"--method {one}" for one in methods]
    common = f"{shlex.quote(str(ROOT / 'LICENSE'))} --group-size 1 --steps 50"
    out, losses = results_of("bert", 2, runs, tmp_path, common)
    assert max(losses) < 5.5, f"guessing gives 6.6\n{out}"
    shutil.rmtree(max((tmp_path / runs[0]).glob("checkpoint-*")))
    out, resumed = results_of("bert", 2, runs[:1], tmp_path, common)
    assert re.findall(r"step (\d+):", out) == ["50"]
    assert resumed == losses[:1]


def test_the_preset_of_crossover_has_the_authors_batch_and_schedule(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES)
    presets = import_module("presets")
    settings = presets.USUAL | presets.PRESETS["crossover"]
    args = SimpleNamespace(
        **settings, paper="crossover", rate=None, period=None, recipe=None, seed=0
    )
    schedule = presets.Schedule(args, 8, 1_281_167)
    assert (schedule.passes, schedule.steps, schedule.rate) == (42, 14, 11)
    assert [schedule.factor(14 * epoch) for epoch in (18, 36, 88)] == [0.5, 1, 0.0025]


LARS_IN_BOTH = """
import sys, keras, numpy as np, torch
from gossip_hvd.torch.large_batch import LARS
sys.path.append(sys.argv[1])
import keras_lars

random = np.random.default_rng(0)
first = [random.random(shape, np.float32) for shape in ((3, 4), (4,))]
variables, tensors = [*map(keras.Variable, first)], [*map(torch.tensor, first)]
ours, reference = keras_lars.LARS(4.0, 8.0), LARS(tensors, 4.0, weight_decay=2.5e-5)
for _ in range(3):
    for tensor in tensors:
        tensor.grad = torch.tensor(1e-4 * random.random(tuple(tensor.shape), np.float32))
    ours.apply([keras.ops.convert_to_tensor(one.grad.numpy()) for one in tensors], variables)
    reference.step()
for variable, tensor in zip(variables, tensors):
    np.testing.assert_allclose(variable.numpy(), tensor, atol=1e-6)
"""


@pytest.mark.release
@pytest.mark.slow
@needs("keras", "3.5", "the optimizer")
def test_lars_under_keras_takes_the_steps_of_pytorchs():
    done = launch(LARS_IN_BOTH, 1, f"{EXAMPLES}", launcher="python", cold=True)
    assert done.code == 0, done.text
