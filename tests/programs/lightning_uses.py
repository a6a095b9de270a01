"""Runs each use case of Lightning's guides on two nodes: it trains correctly or raises an error."""

from __future__ import annotations

import importlib
import logging
import os
import sys
import tempfile
import traceback
import warnings
from contextlib import ExitStack
from typing import Any
from unittest import mock

import torch
from impatient import outlast_them, short_timeouts
from torch.utils.data import DataLoader, SubsetRandomSampler, TensorDataset
from torchmetrics import CatMetric, MeanMetric

import gossip_hvd.torch as hvd

PACKAGE = sys.argv[1]
pl = importlib.import_module(PACKAGE)
callbacks = importlib.import_module(f"{PACKAGE}.callbacks")

from gossip_hvd.torch.lightning import GossipStrategy  # noqa: E402 - needs the package above

warnings.simplefilter("ignore")
for name in (PACKAGE, "lightning.pytorch", "pytorch_lightning"):
    logging.getLogger(name).setLevel(logging.ERROR)
hvd.init(node_size=1)
rank, size = hvd.rank(), hvd.size()
folder = hvd.broadcast_object(tempfile.mkdtemp())
data = TensorDataset(torch.randn(32, 4, generator=torch.Generator().manual_seed(0)))


class Model(pl.LightningModule):
    """A small model with batch norm, and different initial weights on every rank."""

    def __init__(self, rate: float = 0.05) -> None:
        super().__init__()
        torch.manual_seed(rank)
        self.net = torch.nn.Sequential(
            torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 2)
        )
        self.rate, self.lr, self.batch_size, self.seen = rate, rate, 4, 0

    def training_step(self, batch, index):
        self.seen += 1
        loss = self.net(batch[0]).square().mean()
        self.log("loss", loss)
        return loss

    def validation_step(self, batch, index):
        self.log("val", self.net(batch[0]).square().mean(), sync_dist=True)

    test_step = validation_step

    def predict_step(self, batch, index):
        return self.net(batch[0])

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), self.lr, momentum=0.9)
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)
        return {
            "optimizer": optimizer,
            "lr_scheduler": {"scheduler": schedule, "interval": "step"},
        }

    def train_dataloader(self):
        return DataLoader(data, batch_size=self.batch_size, shuffle=True)

    def val_dataloader(self):
        return DataLoader(data, batch_size=8)

    test_dataloader = predict_dataloader = val_dataloader


def trainer(**options: Any) -> Any:
    strategy = options.pop("strategy", None) or GossipStrategy(method="crossover")
    known = {
        "accelerator": "cpu",
        "devices": 1,
        "max_epochs": 2,
        "logger": False,
        "enable_checkpointing": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
        "default_root_dir": folder,
    }
    return pl.Trainer(strategy=strategy, **{**known, **options})


def assert_equal(model: torch.nn.Module) -> None:
    weights = hvd.allgather_object([p.detach().tolist() for p in model.parameters()])
    assert all(one == weights[0] for one in weights), "replicas differ"
    assert all(torch.isfinite(p).all() for p in model.parameters())


def fitted(model: Any = None, *more: Any, **options: Any) -> tuple[Any, Any]:
    model = Model() if model is None else model
    made = trainer(**options)
    before = [p.detach().clone() for p in model.parameters()]
    made.fit(model, *more)
    assert any(not torch.equal(a, b) for a, b in zip(before, model.parameters(), strict=True))
    assert_equal(model)
    return made, model


def refused(words: str, use: Any) -> None:
    try:
        use()
    except (RuntimeError, ValueError) as error:
        assert words in str(error), error
    else:
        raise AssertionError(f"no error that contains {words!r}")


class TwoOptimizers(Model):
    """A GAN with manual optimization: toggled optimizers, clipping, schedules, accumulation."""

    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.judge = torch.nn.Linear(2, 1)

    def training_step(self, batch, index):
        self.seen += 1
        g, d = self.optimizers()
        self.toggle_optimizer(g)
        self.manual_backward((self.judge(self.net(batch[0])) - 1).square().mean())
        self.clip_gradients(g, gradient_clip_val=0.5, gradient_clip_algorithm="norm")
        g.step()
        g.zero_grad()
        self.untoggle_optimizer(g)
        with d.toggle_model(sync_grad=index % 2 == 1):
            self.manual_backward(self.judge(self.net(batch[0]).detach()).square().mean())
            if index % 2 == 1:
                d.step()
                d.zero_grad()
        for schedule in self.lr_schedulers():
            schedule.step()

    def configure_optimizers(self):
        g = torch.optim.Adam(self.net.parameters(), 0.01)
        d = torch.optim.SGD(self.judge.parameters(), 0.01)
        schedules = [torch.optim.lr_scheduler.ExponentialLR(o, 0.99) for o in (g, d)]
        return [g, d], schedules


class Data(pl.LightningDataModule):
    """Data loaders with worker processes."""

    def train_dataloader(self):
        return DataLoader(data, 4, num_workers=2, persistent_workers=True)

    def val_dataloader(self):
        return DataLoader(data, batch_size=8)


# The uses --------------------------------------------------------------------------------------


def automatic_optimization() -> None:
    made, model = fitted()
    assert model.seen == 2 * 32 // 4 // size
    assert made.strategy.optimizers[0].gossip.round == model.seen


def manual_optimization_of_two_networks() -> None:
    made, model = fitted(TwoOptimizers())
    g, d = made.strategy.optimizers
    assert g.gossip.round == model.seen
    assert d.gossip.round == model.seen // 2


def accumulation_and_clipping() -> None:
    for how in ("norm", "value"):
        made, model = fitted(
            accumulate_grad_batches=2, gradient_clip_val=0.1, gradient_clip_algorithm=how
        )
        assert made.strategy.optimizers[0].gossip.round == model.seen // 2
    scheduler = callbacks.GradientAccumulationScheduler({0: 1, 1: 2})
    made, model = fitted(callbacks=[scheduler])
    assert made.strategy.optimizers[0].gossip.round == model.seen // 2 * 3 // 2


def precisions() -> None:
    for precision in ("bf16-mixed", "64-true", "bf16-true"):
        fitted(precision=precision)


def checkpoint_and_resume() -> None:
    keep = callbacks.ModelCheckpoint(folder, monitor="val", save_last=True, save_top_k=1)
    fitted(callbacks=[keep], enable_checkpointing=True)
    assert len(set(hvd.allgather_object(keep.best_model_path))) == 1
    loaded = Model.load_from_checkpoint(keep.best_model_path, weights_only=False)
    assert_equal(loaded)
    again = Model()
    second, _ = fitted(again, None, None, None, keep.last_model_path, max_epochs=3)
    assert second.current_epoch == 3
    assert again.seen == 32 // 4 // size
    second.save_checkpoint(os.path.join(folder, "by_hand.ckpt"))


def resume_in_the_middle_of_an_epoch() -> None:
    class Counting(Model):
        def training_step(self, batch, index):
            seen.append(batch.tolist())
            return self.net(data[batch][0]).square().mean()

    def fit(resume: str | None, *keep: Any) -> None:
        loader = DataLoader(torch.arange(32), 4, num_workers=1, persistent_workers=True)
        options = {"strategy": GossipStrategy(timing="delayed"), "enable_checkpointing": True}
        fitted(Counting(), loader, None, None, resume, max_epochs=3, callbacks=[*keep], **options)

    def keep(name: str, **options: Any) -> Any:
        return callbacks.ModelCheckpoint(folder, name + "{step}", save_top_k=-1, **options)

    seen: list[list[int]] = []
    fit(None, keep("all", every_n_train_steps=5))
    whole, seen = seen, []
    merged = callbacks.LambdaCallback(
        on_train_batch_start=lambda made, net, *_: made.global_step != 7 or assert_equal(net)
    )
    only = keep("only", every_n_train_steps=7, save_weights_only=True)
    fit(os.path.join(folder, "allstep=5.ckpt"), merged, only)
    assert seen == whole[5:]


def averages_of_weights() -> None:
    swa = callbacks.StochasticWeightAveraging(swa_lrs=0.01, swa_epoch_start=1, annealing_epochs=1)
    fitted(callbacks=[swa], max_epochs=4)
    if hasattr(callbacks, "WeightAveraging"):
        average = callbacks.WeightAveraging(avg_fn=torch.optim.swa_utils.get_ema_avg_fn(0.5))
        fitted(callbacks=[average], max_epochs=3)
    if hasattr(callbacks, "EMAWeightAveraging"):
        fitted(callbacks=[callbacks.EMAWeightAveraging(decay=0.5)], max_epochs=3)


def searches_and_refusals() -> None:
    tuner = importlib.import_module(f"{PACKAGE}.tuner").Tuner
    model = Model()
    made = trainer(max_epochs=1)
    found = tuner(made).lr_find(model, num_training=8)
    assert len({str(one) for one in hvd.allgather_object(found.suggestion())}) == 1
    made.fit(model)
    assert_equal(model)
    # Lightning itself refuses both: the first for every distributed strategy, the second for every
    # strategy that it does not know.
    refused("distributed strategies", lambda: tuner(made).scale_batch_size(model, max_trials=1))
    refused("compiled model", lambda: fitted(torch.compile(Model(), backend="eager")))


def evaluation() -> None:
    made, model = fitted()
    for run in (made.validate, made.test):
        values = hvd.allgather_object(run(model, verbose=False))
        assert all(abs(v[0]["val"] - values[0][0]["val"]) < 1e-6 for v in values)
    (rows,) = {len(made.predict(model))}
    assert rows == 32 // 8 // size


def early_stopping() -> None:
    stop = callbacks.EarlyStopping("val", patience=0, min_delta=1e9)
    made, _ = fitted(callbacks=[stop], max_epochs=9)
    assert set(hvd.allgather_object(made.current_epoch)) == {2}


def fit_twice() -> None:
    made, model = fitted(max_epochs=1)
    made.fit_loop.max_epochs = 2
    made.fit(model)
    assert_equal(model)
    fitted(model)


def compiled() -> None:
    plain = Model()
    if hasattr(plain.net, "compile"):
        plain.net.compile(backend="eager")
    else:  # PyTorch 2.0
        plain.net = torch.compile(plain.net, backend="eager")
    fitted(plain)


def data_module_with_workers() -> None:
    fitted(None, None, None, Data())


def freezing_and_unfreezing() -> None:
    class Finetuning(callbacks.BaseFinetuning):
        def freeze_before_training(self, pl_module):
            self.freeze(pl_module.net[0])

        def finetune_function(self, pl_module, epoch, optimizer):
            if epoch == 1:
                self.unfreeze_and_add_param_group(pl_module.net[0], optimizer)

    fitted(callbacks=[Finetuning()])


def synchronised_batch_norm() -> None:
    _, model = fitted(sync_batchnorm=True)
    assert type(model.net[1]) is torch.nn.BatchNorm1d


def anomaly_detection_and_profiler() -> None:
    fitted(detect_anomaly=True, profiler="simple", gradient_clip_val=1.0)


def inference_mode_off_and_limits() -> None:
    fitted(inference_mode=False, limit_train_batches=2, limit_val_batches=1, val_check_interval=1)


def awc_and_methods() -> None:
    fitted(strategy=GossipStrategy(method="crossover", timing="awc"))
    fitted(strategy=GossipStrategy(method="allreduce"))
    fitted(strategy=GossipStrategy(method="local_sgd", period=2))


def exceptions_are_the_users() -> None:
    class Failing(Model):
        def training_step(self, batch, index):
            if index == 2:
                raise ValueError("on purpose")
            return super().training_step(batch, index)

    try:
        fitted(Failing())
    except ValueError as error:
        assert "on purpose" in str(error)
    else:
        raise AssertionError("the error was not raised")
    fitted()


def torchmetrics_and_collectives() -> None:
    class Measured(Model):
        def __init__(self) -> None:
            super().__init__()
            self.mean, self.all = MeanMetric(), CatMetric()

        def validation_step(self, batch, index):
            self.mean(batch.float())
            self.all.update(batch[: rank + 1])
            self.log("mean", self.mean, batch_size=len(batch))

    made, model = trainer(), Measured()
    (found,) = made.validate(model, DataLoader(torch.arange(8), 4), verbose=False)
    assert found["mean"] == 3.5
    assert model.all.compute().tolist() == [0, 1, 3]
    mine = torch.ones(1, requires_grad=True)
    assert not model.all_gather(mine).requires_grad
    (model.all_gather(mine, sync_grads=True) * (rank + 1)).sum().backward()
    assert mine.grad == 1 + 2
    assert made.strategy.reduce(torch.tensor(rank + 2), reduce_op="product") == 6


def no_step_waits_for_all_ranks() -> None:
    with mock.patch("torch.distributed.broadcast") as broadcast:
        made, _ = fitted()
        made._signal_connector._sigterm_notifier_fn(15, None)
    assert made.received_sigterm
    broadcast.assert_not_called()


def samplers_with_different_seeds() -> None:
    class Counting(Model):
        def training_step(self, batch, index):
            seen.extend(batch.tolist())
            return self.net(data[batch][0]).sum()

    for how in ({"shuffle": True}, {"sampler": SubsetRandomSampler(range(32))}):
        seen: list[int] = []
        with mock.patch.dict(os.environ, PL_GLOBAL_SEED=f"{rank}"):
            fitted(Counting(0.001), DataLoader(torch.arange(32), 4, **how), max_epochs=1)
        assert sorted(i for part in hvd.allgather_object(seen) for i in part) == list(range(32))


def prepare_data_may_take_long() -> None:
    where = os.path.join(folder, "downloaded")

    class Downloading(Model):
        def prepare_data(self):
            outlast_them()
            os.mkdir(where)

        def setup(self, stage):
            waiting.close()
            assert os.path.exists(where)

    made = trainer()
    with ExitStack() as waiting:
        if rank:
            waiting.enter_context(short_timeouts())
        made.validate(Downloading(), verbose=False)


def each_rank_gets_a_gpu() -> None:
    made = trainer()
    assert (made.num_nodes, made.num_devices) == (1, size)
    for gpus, asked, wanted in (
        (4, [0], [0, 1]),
        (1, [0], [0, 0]),
        (4, [0, 1, 2, 3], [0, 1]),
        (4, [3, 1], [3, 1]),
        (4, [2], [2, 2]),
    ):
        with mock.patch("torch.cuda.device_count", return_value=gpus):
            made.strategy.parallel_devices = [torch.device("cuda", i) for i in asked]
        assert made.strategy.root_device == torch.device("cuda", wanted[rank])


USES = [
    automatic_optimization,
    manual_optimization_of_two_networks,
    accumulation_and_clipping,
    precisions,
    checkpoint_and_resume,
    resume_in_the_middle_of_an_epoch,
    averages_of_weights,
    searches_and_refusals,
    evaluation,
    early_stopping,
    fit_twice,
    compiled,
    data_module_with_workers,
    freezing_and_unfreezing,
    synchronised_batch_norm,
    anomaly_detection_and_profiler,
    inference_mode_off_and_limits,
    awc_and_methods,
    exceptions_are_the_users,
    torchmetrics_and_collectives,
    no_step_waits_for_all_ranks,
    samplers_with_different_seeds,
    prepare_data_may_take_long,
    each_rank_gets_a_gpu,
]

wrong = []
for use in USES:
    if len(sys.argv) > 2 and use.__name__ not in sys.argv[2:]:
        continue
    try:
        use()
        failure = ""
    except Exception:
        failure = traceback.format_exc()
    errors = hvd.allgather_object(failure)
    if any(errors):
        wrong.append(use.__name__)
    if rank == 0:
        print(use.__name__, "FAILED" if any(errors) else "passed", *filter(None, errors))
if rank == 0:
    print("wrong:", wrong, flush=True)
assert not wrong
if rank == 0:
    print("all passed")
