"""Each library's own DDP path with gossip attached, on two nodes: python callbacks_job.py FOLDER.

Two nodes mix to the exact mean. So with plain SGD they learn what the library learns by plain DDP.
"""

from __future__ import annotations

import os
import sys
import warnings
from pathlib import Path
from typing import Any

from benchmarks.gossiping import gossiping

if "TORCHELASTIC_RUN_ID" in os.environ:
    sys.modules.update(horovod=None, mpi4py=None)
else:
    import gossip_hvd.torch as hvd
    from gossip_hvd.torch.distributed import init_process_group

    hvd.init()
    init_process_group()

import lightning.pytorch as pl
import torch
import transformers
from accelerate import Accelerator
from torch import distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

from gossip_hvd.methods import Crossover
from gossip_hvd.simulate import DriftCorrection, VectorSimulation
from gossip_hvd.tools.simulation.optimizers import Adam
from gossip_hvd.torch import accelerate, ddp, lightning
from gossip_hvd.torch.transformers import attach

warnings.simplefilter("ignore")
FOLDER = Path(sys.argv[1])
ROWS = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
STEPS, SIZE = 7, 256
GRADIENTS = 0.3 + torch.randn(STEPS, 2, SIZE, generator=torch.Generator().manual_seed(2))


class Net(pl.LightningModule):
    def __init__(self, manual: bool = False) -> None:
        super().__init__()
        torch.manual_seed(int(os.environ["RANK"]))
        self.first, self.second = torch.nn.Linear(4, 4), torch.nn.Linear(4, 1)
        self.automatic_optimization = not manual

    def forward(self, rows):
        return {"loss": self.second(self.first(rows).tanh()).square().mean()}

    def training_step(self, batch, index):
        if self.automatic_optimization:
            return self(batch)["loss"]
        for optimizer in self.optimizers():
            with optimizer.toggle_model():
                optimizer.zero_grad()
                self.manual_backward(self(batch)["loss"])
                optimizer.step()
        return None

    def configure_optimizers(self):
        parts = [self] if self.automatic_optimization else [self.first, self.second]
        return [torch.optim.SGD(part.parameters(), 0.1) for part in parts]


def weights(model: Any) -> torch.Tensor:
    return parameters_to_vector(model.parameters()).detach()


def of_all_ranks(value: Any) -> list[Any]:
    dist.all_gather_object(values := [None, None], value)
    return values


def assert_saved(model: Any, state: dict[str, torch.Tensor]) -> None:
    """On every rank the model is the saved one, although delayed timing leaves replicas apart."""
    torch.testing.assert_close(dict(model.state_dict()), dict(state), rtol=0, atol=0)


def hugging_face() -> None:
    def trained(name: str, *callbacks: Any, resume: str | None = None, **options: Any) -> Any:
        args = transformers.Seq2SeqTrainingArguments(
            f"{FOLDER / name}",
            max_steps=4,
            per_device_train_batch_size=2,
            gradient_accumulation_steps=2,
            optim="sgd",
            learning_rate=0.1,
            max_grad_norm=0,
            save_steps=2,
            use_cpu=True,
            disable_tqdm=True,
            report_to="none",
            ddp_broadcast_buffers=False if name == "own buffers" else None,
        )
        samples = [{"rows": row} for row in ROWS]
        trainer = transformers.Seq2SeqTrainer(Net(), args, None, samples, callbacks=[*callbacks])
        if name != "ddp":
            attach(trainer, **gossiping(options))
        if name == "evaluated":  # Then Accelerate may leave out the wrapper.
            trainer.evaluate(samples)
        trainer.train(resume)
        dist.barrier()
        return trainer

    control = trained("ddp")
    whole = trained("whole", method="crossover")
    resumed = trained("resumed", resume=f"{FOLDER}/whole/checkpoint-2")
    for one in (whole, resumed, trained("evaluated")):
        assert one.optimizer.optimizer.gossip.round == 4, "one exchange a step"
        torch.testing.assert_close(weights(one.model), weights(control.model))
    resumed.train()
    assert resumed.optimizer.optimizer.gossip.round == 8
    delayed, saved = trained("delayed", timing="delayed"), Net()
    delayed._load_from_checkpoint(f"{FOLDER}/delayed/checkpoint-4", saved)
    assert_saved(delayed.model, saved.state_dict())
    assert not torch.allclose(weights(delayed.model), weights(control.model))

    class Saving(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_save = True

        def on_save(self, args, state, control, model, **_):
            mine = weights(model).tolist()
            assert of_all_ranks(mine) == [mine, mine], "a callback's checkpoint is merged too"

    trained("saving", Saving(), timing="delayed")
    assert (FOLDER / "saving/checkpoint-3").is_dir()

    class Buffers(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            if state.global_step == 4:
                rank = dist.get_rank()
                model.register_buffer("codes", torch.tensor(1.0 + rank))
                model.register_buffer("running_mean", torch.tensor(1.0 * rank))
                model.register_buffer("cache", torch.ones(3 + rank), persistent=False)

    for name, codes in (("own buffers", [1, 2]), ("copied buffers", [1, 1])):
        model = trained(name, Buffers()).model
        assert of_all_ranks(model.codes) == codes
        assert (model.running_mean, len(model.cache)) == (0.5, 3 + dist.get_rank())

    # Under one torchrun too, a rank that has a checkpoint gives it to one that has none.
    own = f"{FOLDER}/whole/checkpoint-2" if dist.get_rank() else None
    one_disk = trained("one disk", resume=own)
    torch.testing.assert_close(weights(one_disk.model), weights(control.model))


def with_lightning() -> None:
    def fitted(
        name: str, *callbacks: Any, manual: bool = False, resume: Any = None, epochs: int = 2
    ) -> Any:
        strategy = pl.strategies.DDPStrategy(
            find_unused_parameters=manual, broadcast_buffers=name != "own"
        )
        keep = pl.callbacks.ModelCheckpoint(
            FOLDER / name, "{epoch}", save_top_k=0 if "swa" in name else -1
        )
        trainer = pl.Trainer(
            accelerator="cpu",
            devices=2,
            strategy=strategy,
            max_epochs=epochs,
            accumulate_grad_batches=1 if manual else 2,
            callbacks=[*callbacks, keep],
            logger=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        trainer.fit(Net(manual), DataLoader(ROWS, 4), ckpt_path=resume)
        return trainer

    control = fitted("l-ddp")
    whole = fitted("l-whole", lightning.GossipCallback(method="crossover"))
    resumed = fitted(
        "l-again",
        lightning.GossipCallback(method="crossover"),
        resume=FOLDER / "l-whole/epoch=0.ckpt",
    )
    for one in (whole, resumed):
        assert one.optimizers[0].gossip.round == 4
        torch.testing.assert_close(weights(one.model), weights(control.model))
    delayed = fitted("l-delayed", lightning.GossipCallback(timing="delayed"))
    assert_saved(
        delayed.lightning_module, torch.load(FOLDER / "l-delayed/epoch=1.ckpt")["state_dict"]
    )
    ends = []
    for order in (1, -1):
        swa = pl.callbacks.StochasticWeightAveraging(0.1, swa_epoch_start=1)
        both = [swa, lightning.GossipCallback(timing="delayed")][::order]
        ends += of_all_ranks(weights(fitted(f"swa{order}", *both, epochs=3).model).tolist())
    assert ends == ends[:1] * 4, "one averaged model, whatever the order of the callbacks"
    mark = pl.callbacks.LambdaCallback(
        on_train_start=lambda _, net: net.register_buffer("mark", torch.tensor(dist.get_rank()))
    )
    for name, marks in (("own", [0, 1]), ("copied", [0, 0])):
        assert (
            of_all_ranks(
                fitted(name, mark, lightning.GossipCallback(method="crossover")).model.mark
            )
            == marks
        )
    control = fitted("m-ddp", manual=True)
    two = fitted("m-gossip", lightning.GossipCallback(method="crossover"), manual=True)
    assert [optimizer.gossip.round for optimizer in two.optimizers] == [8, 8]
    torch.testing.assert_close(weights(two.model), weights(control.model))


def with_accelerate() -> None:
    def trained(*, attached: bool, resume: bool = False) -> Any:
        accelerator, model = Accelerator(cpu=True, gradient_accumulation_steps=2), Net()
        (sgd,) = model.configure_optimizers()
        model, optimizer, loader = accelerator.prepare(model, sgd, DataLoader(ROWS, 4))
        gossip = (
            accelerate.attach(accelerator, model, optimizer, method="crossover")
            if attached
            else None
        )
        if resume:
            accelerator.load_state(FOLDER / "state")
        for epoch in range(resume, 2):
            for rows in loader:
                with accelerator.accumulate(model):
                    accelerator.backward(model(rows)["loss"])
                    optimizer.step()
                    optimizer.zero_grad()
            if attached and not epoch:
                accelerator.save_state(FOLDER / "state")
                accelerator.wait_for_everyone()
        assert gossip is None or gossip.round == 4
        return weights(model)

    control = trained(attached=False)
    torch.testing.assert_close(trained(attached=True), control)
    torch.testing.assert_close(trained(attached=True, resume=True), control)


class GivenGradients(pl.LightningModule):
    """Keeps the weights of each step, since a trainer merges them at its end."""

    def __init__(self) -> None:
        super().__init__()
        self.weight, self.seen = torch.nn.Parameter(torch.zeros(SIZE)), []

    def forward(self, labels=None):
        self.seen.append(weights(self))
        return {"loss": self.weight @ GRADIENTS[len(self.seen) - 1, dist.get_rank()]}

    def training_step(self, batch, index):
        return self()["loss"]

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01, weight_decay=0)


def simulated(rules: bool | DriftCorrection) -> torch.Tensor:
    adam, how = Adam(), {"timing": "delayed", "drift_correction": rules}
    simulation = VectorSimulation.of_vector(2, Crossover(), SIZE, slots=adam.slots, **how)
    for step in GRADIENTS[:-1].numpy():
        simulation.train(lambda _, step=step: step, lambda arrays: adam.step(arrays, 0.01))
    return torch.from_numpy(simulation.values()[dist.get_rank()])


def drift_correction_acts_everywhere() -> None:
    """The gradients do not depend on the weights, so each way in has the simulation's values."""
    options = {"timing": "delayed", "drift_correction": True, "lr_correction": False}

    def loop(model: Any, optimizer: Any, backward: Any, gossip: Any) -> None:
        for _ in range(STEPS):
            optimizer.zero_grad()
            backward(model(ROWS)["loss"])
            optimizer.step()
        gossip.drain()

    def by_attach(module: GivenGradients) -> None:
        both = DistributedDataParallel(module), module.configure_optimizers()
        loop(*both, torch.Tensor.backward, ddp.attach(*both, **gossiping(options)))

    def by_accelerate(module: GivenGradients) -> None:
        accelerator = Accelerator(cpu=True)
        both = accelerator.prepare(module, module.configure_optimizers())
        loop(
            *both, accelerator.backward, accelerate.attach(accelerator, *both, **gossiping(options))
        )

    def by_trainer(module: GivenGradients) -> None:
        args = transformers.TrainingArguments(
            f"{FOLDER / 'drift'}",
            max_steps=STEPS,
            per_device_train_batch_size=1,
            learning_rate=0.01,
            lr_scheduler_type="constant",
            max_grad_norm=0,
            save_strategy="no",
            use_cpu=True,
            disable_tqdm=True,
            report_to="none",
        )
        samples = [{"labels": row} for row in ROWS]
        attach(transformers.Trainer(module, args, None, samples), **gossiping(options)).train()

    def by_lightning(module: GivenGradients) -> None:
        pl.Trainer(
            accelerator="cpu",
            devices=2,
            strategy="ddp",
            max_steps=STEPS,
            callbacks=[lightning.GossipCallback(**gossiping(options))],
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        ).fit(module, DataLoader(ROWS))

    expected = simulated(True)
    for one_rule in DriftCorrection(0.9), DriftCorrection(shares_second_moment=True):
        assert (simulated(one_rule) - expected).abs().max() > 1e-3
    for train in (by_attach, by_accelerate, by_trainer, by_lightning):
        train(module := GivenGradients())
        assert (module.seen[-1] - expected).abs().max() < 1e-4, train.__name__


def evaluations_leave_the_sparse_recipe_alone() -> None:
    """The gradients do not depend on the weights, so both runs must end with the same model."""
    rows = torch.randn(24, 512, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
    options = {"recipe": "sparse", "timing": "blocking", "turns": 2}

    class Linear(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(512, dtype=torch.float64))

        def forward(self, labels):
            return {"loss": (labels * self.weight).sum()}

        def training_step(self, batch, index):
            return self(batch)["loss"]

        validation_step = training_step

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.01)

    def by_trainer(every: int) -> torch.Tensor:
        args = transformers.TrainingArguments(
            f"{FOLDER / 'sparse'}",
            max_steps=12,
            per_device_train_batch_size=1,
            learning_rate=0.01,
            eval_strategy="steps",
            eval_steps=every,
            save_steps=every,
            use_cpu=True,
            disable_tqdm=True,
            report_to="none",
        )
        samples, model = [{"labels": row} for row in rows], Linear()
        attach(
            transformers.Trainer(model, args, None, samples, samples[:2]), **gossiping(options)
        ).train()
        return weights(model)

    def by_lightning(every: int) -> torch.Tensor:
        model, quiet = Linear(), {"enable_progress_bar": False, "enable_model_summary": False}
        pl.Trainer(
            accelerator="cpu",
            devices=2,
            strategy="ddp",
            max_epochs=1,
            val_check_interval=every,
            callbacks=[lightning.GossipCallback(**gossiping(options))],
            logger=False,
            enable_checkpointing=False,
            **quiet,
        ).fit(model, DataLoader(rows), DataLoader(rows[:2]))
        return weights(model)

    for trained in (by_trainer, by_lightning):
        once = trained(12)
        assert once.any()
        torch.testing.assert_close(trained(2), once, rtol=0, atol=1e-12)


hugging_face()
evaluations_leave_the_sparse_recipe_alone()
drift_correction_acts_everywhere()
with_accelerate()
with_lightning()
print("all passed")
