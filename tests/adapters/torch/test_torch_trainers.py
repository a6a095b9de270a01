"""Training with Lightning, Accelerate and Hugging Face's Trainer, if they are installed."""

from __future__ import annotations

import importlib.util
from pathlib import Path

import pytest
from launch import PROGRAMS, launch, with_packages
from nodes import train

pytestmark = pytest.mark.slow


@pytest.mark.release(except_rows="node-4-1")
@pytest.mark.parametrize(
    ("scope", "ranks", "node_size"), [("node", 4, 1), ("node", 4, 2), ("world", 2, 1)]
)
@pytest.mark.parametrize("package", ["lightning", "accelerate"])
def test_the_real_package_trains(package: str, scope: str, ranks: int, node_size: int) -> None:
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"{package} is not installed: pip install 'gossip_hvd[{package}]'")
    program = PROGRAMS / f"{package}_job.py"
    done = launch(
        program,
        ranks,
        f"{node_size}",
        limit=120,
        environ={"GOSSIP_HVD_SCOPE": scope},
    )
    assert done.code == 0, done.text
    assert "all passed" in done.out


@pytest.mark.release
@pytest.mark.parametrize("package", ["lightning.pytorch", "pytorch_lightning"])
def test_lightnings_guides(package: str) -> None:
    if importlib.util.find_spec(package.partition(".")[0]) is None:
        pytest.skip(f"{package} is not installed")
    # The older package has the same code, so two use cases are enough.
    few = ("automatic_optimization", "manual_optimization_of_two_networks")
    uses = few if package == "pytorch_lightning" else ()
    program = PROGRAMS / "lightning_uses.py"
    done = launch(program, 2, package, *uses, limit=300)
    assert done.code == 0, done.text
    assert "all passed" in done.out


def assert_passes_with_both_trainers(program: Path, launcher: str, folder: Path) -> None:
    if not all(map(importlib.util.find_spec, ("transformers", "lightning"))):
        pytest.skip("transformers or lightning is not installed")
    environ = {"GOSSIP_HVD_NODE_SIZE": "1", **with_packages("transformers")}
    environ["GOSSIP_TESTS_HIDDEN"] += " tensorflow"
    done = launch(program, 2, f"{folder}", launcher=launcher, limit=120, environ=environ, cold=True)
    assert done.code == 0, done.text
    assert done.out.count("all passed") == 2


@pytest.mark.release
@pytest.mark.parametrize("launcher", ["torchrun", "mpirun"])
def test_callbacks_give_what_ddp_gives(launcher: str, tmp_path: Path) -> None:
    assert_passes_with_both_trainers(PROGRAMS / "callbacks_job.py", launcher, tmp_path)


@pytest.mark.extended
def test_they_gossip_only_if_the_script_asks_for_it(tmp_path: Path) -> None:
    assert_passes_with_both_trainers(PROGRAMS / "default_trainers.py", "torchrun", tmp_path)


LOSING = """
import os, signal, torch
from accelerate import Accelerator, utils
import gossip_hvd.torch as hvd
from gossip_hvd.torch.accelerate import attach
from gossip_hvd.torch.distributed import init_process_group

hvd.init()
sizes = []
init_process_group(on_resize=lambda: sizes.append(torch.distributed.get_world_size()))
accelerator = Accelerator(cpu=True)
model = torch.nn.Linear(3, 2)
model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
attach(accelerator, model, optimizer)
for step in range(6):
    if step == 2 and os.environ["GOSSIP_HVD_NODE"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    accelerator.backward(model(torch.ones(1, 3)).sum())
    optimizer.step()
    assert utils.reduce(torch.ones(1), "mean").item() == 1
accelerator.wait_for_everyone()
assert sizes == [2] == [accelerator.num_processes]
accelerator.on_main_process(print)("ranks", utils.gather_object([accelerator.process_index]))
"""


@pytest.mark.release
def test_accelerate_follows_a_job_that_loses_a_node() -> None:
    if importlib.util.find_spec("accelerate") is None:
        pytest.skip("accelerate is not installed")
    assert train(["-c", LOSING], limit=120).out.splitlines() == ["ranks [0, 1]"]


TRAINER_LOSING = """
import os, signal, sys, torch, transformers
import gossip_hvd.torch as hvd
from gossip_hvd.errors import ConfigError
from gossip_hvd.torch.distributed import init_process_group
from gossip_hvd.torch.transformers import attach

hvd.init()
init_process_group()
seen = []


class Net(torch.nn.Linear):
    def forward(self, row):
        if len(seen) == 2 and os.environ["GOSSIP_HVD_NODE"] == sys.argv[2]:
            os.kill(os.getpid(), signal.SIGKILL)
        seen.extend(row.tolist() if self.training else ())
        return {"loss": super().forward(row[:, None]).square().mean()}


args = transformers.TrainingArguments(
    sys.argv[1], max_steps=8, per_device_train_batch_size=1, save_steps=4, logging_steps=4,
    eval_strategy="steps", prediction_loss_only=True, label_names=["row"],
    use_cpu=True, disable_tqdm=True, report_to="none",
)
net, rows = Net(1, 1), [{"row": torch.tensor(i / 24)} for i in range(24)]
try:
    own = transformers.Trainer(net, args, train_dataset=rows, eval_dataset=rows)
    attach(own, data="own").train()
except ConfigError as error:
    assert "meet by address" in str(error) and not seen
attach(transformers.Trainer(net, args, train_dataset=rows, eval_dataset=rows)).train()
(first, of_first), (second, of_second) = hvd.allgather_object((net.weight.item(), seen))
assert first == second and len({*of_first, *of_second}) == 16
print("all passed")
"""


@pytest.mark.release
@pytest.mark.parametrize("lost", ["0", "1"])
def test_hugging_faces_trainer_follows_a_job_that_loses_a_node(lost: str, tmp_path: Path) -> None:
    if importlib.util.find_spec("transformers") is None:
        pytest.skip("transformers is not installed")
    environ = with_packages("transformers")
    environ["GOSSIP_TESTS_HIDDEN"] += " tensorflow"
    done = train(["-c", TRAINER_LOSING, f"{tmp_path}", lost], limit=120, environ=environ)
    assert done.out.count("all passed") == 2
    assert (tmp_path / "checkpoint-8" / "model.safetensors").is_file()


LIGHTNING_LOSING = """
import os, signal, sys, torch
import lightning.pytorch as pl
import gossip_hvd.torch as hvd
from gossip_hvd.errors import ConfigError
from gossip_hvd.torch.distributed import init_process_group
from gossip_hvd.torch.lightning import GossipCallback, GossipStrategy


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(1, 1)

    def training_step(self, batch, index):
        if index == 2 and os.environ["GOSSIP_HVD_NODE"] == "0":
            os.kill(os.getpid(), signal.SIGKILL)
        return self.net(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def fit(*callbacks, **how):
    pl.Trainer(
        accelerator="cpu", devices=1, max_epochs=2, logger=False, enable_progress_bar=False,
        callbacks=[*callbacks, pl.callbacks.ModelCheckpoint(sys.argv[1], "{epoch}")], **how,
    ).fit(Model(), torch.utils.data.DataLoader(torch.rand(18, 1)))


hvd.init()
init_process_group()
try:
    fit(GossipCallback(), strategy="ddp", num_nodes=hvd.size())
except ConfigError as error:
    print(error, flush=True)
fit(strategy=GossipStrategy())
"""


@pytest.mark.release
def test_under_launch_lightning_needs_the_strategy_and_a_survivor_saves(tmp_path: Path) -> None:
    if importlib.util.find_spec("lightning") is None:
        pytest.skip("lightning is not installed")
    done = train(["-c", LIGHTNING_LOSING, f"{tmp_path}"], limit=120)
    assert done.out.count("Lightning numbers the job's ranks [0, 0, 0]") == 3
    assert [path.name for path in tmp_path.iterdir()] == ["epoch=1.ckpt"]


SYNCED = """
import lightning.pytorch as pl
import torch
import gossip_hvd.torch as hvd
from gossip_hvd.torch.lightning import GossipStrategy
from gossip_hvd.errors import ConfigError

hvd.init(node_size=2)


class Model(pl.LightningModule):
    def __init__(self, norm):
        super().__init__()
        self.norm, self.head = norm, torch.nn.Linear(1, 1)

    def training_step(self, batch, index):
        return self.head(self.norm(batch)).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.0)


class Own(torch.nn.BatchNorm1d):
    pass


def fit(norm):
    rows = torch.full((4, 1), float(hvd.rank()))
    trainer = pl.Trainer(
        strategy=GossipStrategy(), accelerator="cpu", devices=1, max_steps=1, logger=False,
        sync_batchnorm=True, use_distributed_sampler=False, enable_checkpointing=False,
        enable_progress_bar=False, enable_model_summary=False,
    )
    trainer.fit(Model(norm), torch.utils.data.DataLoader(rows, batch_size=4))
    return norm


norm = fit(torch.nn.BatchNorm1d(1))
assert type(norm) is torch.nn.BatchNorm1d, "the plain layer was not restored"
assert abs(norm.running_mean.item() - 0.05) < 1e-6, norm.running_mean
try:
    fit(Own(1))
except ConfigError as error:
    assert "sync_batchnorm: layer 'norm' is a Own" in str(error)
else:
    raise AssertionError("a layer with another forward pass was accepted")
assert "from gossip_hvd.torch.pytorch_lightning import GossipStrategy" in repr(GossipStrategy())
print("all passed")
"""


SHARDED = """
import sys
import lightning.pytorch as pl
import torch
from torch.distributed.fsdp import fully_shard
import gossip_hvd.torch as hvd
from gossip_hvd.torch.lightning import GossipStrategy

hvd.init(node_size=2)


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 5), torch.nn.Linear(5, 1))

    def configure_model(self):
        fully_shard(self.net, mesh=hvd.node_mesh("cpu"))

    def training_step(self, batch, index):
        return self.net(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.05)


def fit(epochs, resume=None):
    rows = torch.randn(8, 4, generator=torch.Generator().manual_seed(hvd.rank()))
    trainer, model = pl.Trainer(
        strategy=GossipStrategy(), accelerator="cpu", devices=1, max_epochs=epochs, logger=False,
        use_distributed_sampler=False, enable_checkpointing=False, enable_progress_bar=False,
        enable_model_summary=False,
    ), Model()
    trainer.fit(model, torch.utils.data.DataLoader(rows, batch_size=4), ckpt_path=resume)
    return trainer, {name: value.full_tensor() for name, value in model.state_dict().items()}


trainer, saved = fit(1)
trainer.save_checkpoint(path := f"{sys.argv[1]}/last.ckpt")
torch.testing.assert_close(dict(torch.load(path)["state_dict"]), saved, atol=0, rtol=0)
torch.testing.assert_close(fit(2, path)[1], fit(2)[1], atol=0, rtol=0)
print("all passed")
"""


@pytest.mark.release
def test_lightning_resumes_a_sharded_model(tmp_path: Path) -> None:
    pytest.importorskip("torch", minversion="2.6")
    if importlib.util.find_spec("lightning") is None:
        pytest.skip("lightning is not installed")
    done = launch(SHARDED, 2, f"{tmp_path}", limit=120)
    assert done.code == 0, done.text
    assert done.out.count("all passed") == 2


@pytest.mark.extended
def test_lightnings_sync_batchnorm_uses_the_ranks_of_a_node() -> None:
    if importlib.util.find_spec("lightning") is None:
        pytest.skip("lightning is not installed")
    done = launch(SYNCED, 2, limit=120)
    assert done.code == 0, done.text
    assert done.out.count("all passed") == 2
