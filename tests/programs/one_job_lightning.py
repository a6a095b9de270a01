"""Lightning's ``Trainer``; see ``one_job.py``, and ``MORE`` for further options."""

import logging
import os
import time
import warnings
from datetime import timedelta
from importlib import import_module
from pathlib import Path

import one_job as job
import torch
from one_job_torch import DATA, Net, optimizer_and_schedule
from torch.utils.data import DataLoader, IterableDataset, SubsetRandomSampler

from benchmarks.gossiping import gossiping
from gossip_hvd.torch import ddp

MORE = {
    "package": "lightning.pytorch",
    "trainer": {},  # further arguments
    "resume": "last",
    "rows": [None],  # the slice of the data that this machine has
    "data": "loader",  # or "sampler" (ddp.DistributedSampler), "subset", "stream" or "two" loaders
    "scores": None,  # what this machine measures at its validations, one after every fourth step
    "saves every": None,  # seconds, by this machine's clock
    "saves after": None,  # this machine alone saves, after so many steps
    "requests stop": None,  # after so many steps
    "waits for": None,  # a file; this machine stays in its second step until it exists
    "way": "callback",  # or "last callback", "twice", "sharded" or "strategy"
} | job.OPTIONS

pl = import_module(MORE["package"])
gossip = import_module(f"gossip_hvd.torch.{MORE['package'].partition('.')[0]}")
warnings.simplefilter("ignore")
logging.getLogger(MORE["package"]).setLevel(logging.ERROR)
OWN, IS_SHARDED = DATA[slice(*MORE["rows"])], MORE["way"] == "sharded"


class Stream(IterableDataset):
    def __iter__(self):
        return iter(OWN)


class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.rate, self.validated = Net(), None, []

    def configure_model(self):
        if IS_SHARDED:
            from torch.distributed.fsdp import fully_shard

            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    def configure_optimizers(self):
        if MORE.get("estimates"):  # Then Lightning makes the loaders before it has resumed.
            job.say("estimate", steps=self.trainer.estimated_stepping_batches)
        optimizer, schedule = optimizer_and_schedule(self.net)
        how = {"scheduler": schedule, "interval": "step"}
        if MORE["scores"]:
            plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
            how = {"scheduler": plateau, "interval": "step", "frequency": 4, "monitor": "score"}
        return {"optimizer": optimizer, "lr_scheduler": how}

    def train_dataloader(self):
        if MORE["data"] == "stream":
            return DataLoader(Stream(), job.BATCH)
        if MORE["data"] == "subset":
            part = SubsetRandomSampler(range(ddp.rank(), job.ROWS, ddp.size()))
            return DataLoader(DATA, job.BATCH, sampler=part)
        if MORE["data"] == "sampler":
            return DataLoader(OWN, job.BATCH, sampler=ddp.DistributedSampler(OWN))
        loader = DataLoader(OWN, job.BATCH, shuffle=True)
        return [loader, DataLoader(OWN[:8], job.BATCH)] if MORE["data"] == "two" else loader

    def val_dataloader(self):
        sampler = ddp.DistributedSampler(DATA[:8]) if MORE["data"] == "sampler" else None
        return DataLoader(DATA[:8], 4, sampler=sampler)

    def on_train_batch_start(self, batch, index):
        if self.rate is None:
            self.net.rows = []  # A measurement of the speed has read some.
            job.say("head", sum=head_of(self.state_dict()))
            if not IS_SHARDED:
                self.net.begins()
        self.rate = self.optimizers().param_groups[0]["lr"]

    def training_step(self, batch):
        batch = batch[0] if MORE["data"] == "two" else batch
        return self.net(**batch)

    def validation_step(self, batch):
        self.validated += batch["row"].tolist()
        if MORE["scores"]:
            self.log("score", float(MORE["scores"][self.global_step // 4 - 1]), batch_size=1)

    def on_validation_end(self):
        rows, self.validated = self.validated, []
        if not self.trainer.sanity_checking:
            job.say("evaluated", step=self.global_step, rows=rows, head=head_of(self.state_dict()))

    def on_save_checkpoint(self, checkpoint):
        checkpoint["by the module"] = self.global_step
        checkpoint["only for pickle"] = range if MORE.get("pickles") else None

    def on_load_checkpoint(self, checkpoint):
        job.say("loaded", step=checkpoint["by the module"])


class Reporting(pl.Callback):
    def on_train_batch_end(self, trainer, module, *_):
        if trainer.fit_loop._should_accumulate():
            return
        module.net.stepped(trainer.global_step - 1, module.rate)
        for logger in trainer.loggers:
            logger.log_metrics({"reported": 1}, trainer.global_step - 1)
        while trainer.global_step == 2 and not os.path.exists(MORE["waits for"] or "."):
            time.sleep(0.05)
        trainer.should_stop |= job.wants_to_stop()
        if trainer.global_step == MORE["saves after"]:
            trainer.save_checkpoint("saved/alone.ckpt")
        if trainer.global_step == MORE["requests stop"]:
            ddp.request_stop("a test")


class Tracker(pl.loggers.Logger):
    """As a logger that uploads: the first look at its experiment starts a run."""

    name, version, run = "tracker", 0, None

    @property
    def experiment(self):
        if self.run is None:
            self.run = "run"
            job.say("tracker", starts=True)
        return self.run

    def log_hyperparams(self, params):
        pass

    def log_metrics(self, metrics, step=None):
        if self.experiment and "reported" in metrics:
            job.logs(step)


def whole(tensor):
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor


def head_of(state):
    return whole(state["net.head.weight"]).sum().item()


Checkpoint, options = pl.callbacks.ModelCheckpoint, job.OPTIONS["gossip"]
callbacks = [Reporting()]
if MORE["saves every"]:
    interval = timedelta(seconds=MORE["saves every"])
    callbacks.append(
        Checkpoint("saved", "timed-{step}", save_top_k=-1, train_time_interval=interval)
    )
else:
    callbacks.append(Checkpoint("saved", every_n_train_steps=job.SAVE_EVERY, save_last=True))
arguments = {"limit_val_batches": 0, "devices": 1, "max_steps": job.STEPS}
arguments["enable_progress_bar"] = False
if MORE["scores"]:
    best = Checkpoint(os.path.abspath("best"), "{step}", "score")
    callbacks += [best, pl.callbacks.EarlyStopping("score", patience=2)]
    arguments |= {"limit_val_batches": 1.0, "val_check_interval": 4}
if MORE["way"] == "strategy":
    arguments["strategy"] = gossip.GossipStrategy(**gossiping(options))
else:
    callbacks.insert(
        len(callbacks) * (MORE["way"] == "last callback"),
        gossip.GossipCallback(**gossiping(options)),
    )
if MORE.get("averages"):
    callbacks.append(pl.callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=1))
if MORE["way"] == "twice":
    callbacks.append(gossip.GossipCallback(method="none"))
if IS_SHARDED:
    sizes = {"data_parallel_size": 2, "tensor_parallel_size": 1}
    arguments |= {"devices": 2, "strategy": pl.strategies.ModelParallelStrategy(**sizes)}
trainer = pl.Trainer(
    accelerator="cpu",
    accumulate_grad_batches=job.OPTIONS["accumulation"],
    callbacks=callbacks,
    logger=Tracker(),
    enable_model_summary=False,
    **arguments | MORE["trainer"],
)
trainer.fit(module := Module(), ckpt_path=MORE["resume"])
if MORE["scores"]:
    path = Path(best.best_model_path)
    assert path.parent == Path("best").absolute()
    state = torch.load(path, weights_only=False)["state_dict"]
    job.say("best", name=path.name, score=best.best_model_score.item(), head=head_of(state))
job.say("head", sum=head_of(module.state_dict()))
job.say("rounds", count=trainer.optimizers[0].gossip.round)
job.ends(whole(parameter).detach() for parameter in module.parameters())
