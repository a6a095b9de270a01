"""``GossipStrategy``: gives Lightning Horovod's ranks, devices and collectives instead of DDP's.

All else is done by the ``GossipCallback`` that it adds to the trainer.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from copy import copy
from functools import partial
from typing import Any, TypeVar

import torch
from lightning_utilities.core.rank_zero import rank_zero_only

import gossip_hvd.torch as hvd
from gossip_hvd.anywhere.trainers.lightning.callback import Attaching
from gossip_hvd.anywhere.trainers.lightning.fit import keep_ranks_independent
from gossip_hvd.errors import CheckpointError
from gossip_hvd.job import session
from gossip_hvd.job.rendezvous import wait_for_all
from gossip_hvd.topology.sites import Sites
from gossip_hvd.torch.core.groups.default_group import init_process_group
from gossip_hvd.torch.core.model.buffers import broadcast_model
from gossip_hvd.torch.core.operations import dtensors

T = TypeVar("T")
MODULES = {
    "lightning.pytorch": "gossip_hvd.torch.lightning",
    "pytorch_lightning": "gossip_hvd.torch.pytorch_lightning",
}
"""Lightning's packages, which have no common classes, and the module of the strategy for each."""

REDUCTIONS = {"mean": "Average", "avg": "Average"}
"""Horovod's names, where they are not Lightning's with a capital."""


class Gossiping:
    """Trains by gossip under Lightning: all optimizers become ``DistributedOptimizer``.

    Pass it to a ``Trainer`` as ``strategy`` under ``horovodrun``, where DDP is not wanted. It adds
    a ``GossipCallback``. Lightning creates its first three arguments itself.

    Create it before anything that asks for the rank. Local rank r gets GPU r, or entry r of
    ``devices``, and ``sync_batchnorm`` spans the node. Checkpoints hold whole tensors, also of a
    sharded model. Give ``torch.compile`` the network inside your module, not the whole module.

    Args:
        accelerator: as for every strategy of Lightning.
        checkpoint_io: as for every strategy of Lightning.
        precision_plugin: as for every strategy of Lightning.
        horovod_scope: argument of ``hvd.init``, which is called if that has not happened yet.
        node_size: argument of ``hvd.init``.
        sites: argument of ``hvd.init``.
        merge_on_fit_end: whether to replace the weights by their mean over nodes when training
            ends, and before validations and checkpoints. Running statistics are averaged too, and
            other buffers are those of rank 0.
        options: arguments of ``DistributedOptimizer``, such as ``method`` and ``timing``.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> from gossip_hvd.torch.lightning import GossipStrategy
        >>> strategy = GossipStrategy(method="crossover")
        >>> trainer = Trainer(strategy=strategy, accelerator="cpu", devices=1, logger=False)
        >>> trainer.world_size
        1
    """

    package: str
    """The package of Lightning whose ``Trainer`` accepts this strategy."""

    callback_class: type[Attaching]
    """That package's ``GossipCallback``."""

    # Attributes of the other base class, the package's ``ParallelStrategy``.
    accelerator: Any
    checkpoint_io: Any
    lightning_module: Any
    model: Any
    optimizers: Any
    precision_plugin: Any
    setup_optimizers: Any
    setup_precision_plugin: Any
    _layer_sync: Any

    strategy_name = "gossip"
    is_distributed = True  # otherwise Lightning does not divide the data among ranks

    def __init__(
        self,
        accelerator: Any = None,
        checkpoint_io: Any = None,
        precision_plugin: Any = None,
        *,
        horovod_scope: str | None = None,
        node_size: int | None = None,
        sites: Sites | None = None,
        merge_on_fit_end: bool = True,
        **options: Any,
    ) -> None:
        super().__init__(  # type: ignore[call-arg]
            accelerator=accelerator,
            checkpoint_io=checkpoint_io,
            precision_plugin=precision_plugin,
        )
        if not hvd.is_initialized():
            hvd.init(horovod_scope=horovod_scope, node_size=node_size, sites=sites)
        rank_zero_only.rank = hvd.rank()
        self._options = options
        self._callback = self.callback_class()
        self._callback.merges = merge_on_fit_end
        self._synced: Any = None
        self._seed: int | None = None  # of Lightning's DistributedSampler
        self._sampler_seeds: torch.Generator | None = None  # of other random samplers

    def __repr__(self) -> str:
        # A trainer of the other package quotes this in the error with which it refuses it.
        other = next(module for module in MODULES if module != self.package)
        return (
            f"GossipStrategy of {self.package}; for a Trainer of {other}: "
            f"from {MODULES[other]} import GossipStrategy"
        )

    # Ranks and devices ----------------------------------------------------------------------

    @property
    def global_rank(self) -> int:
        """Rank in the world."""
        return hvd.rank()

    @property
    def local_rank(self) -> int:
        """Rank on this machine."""
        return hvd.local_rank()

    @property
    def node_rank(self) -> int:
        """The number of this machine."""
        return hvd.cross_rank()

    @property
    def world_size(self) -> int:
        """Number of ranks."""
        return hvd.size()

    @property
    def num_nodes(self) -> int:
        """Number of machines; the launcher decides it, not the argument of ``Trainer``."""
        return hvd.cross_size()

    @num_nodes.setter
    def num_nodes(self, _: int) -> None:
        pass

    @property
    def parallel_devices(self) -> list[torch.device] | None:
        """The device of each rank of this machine; ranks share GPUs if there are too few."""
        return self._devices

    @parallel_devices.setter
    def parallel_devices(self, devices: list[torch.device] | None) -> None:
        if devices == [torch.device("cuda", 0)]:  # ``devices=1``: one GPU for each rank
            devices = [torch.device("cuda", i) for i in range(torch.cuda.device_count())] or devices
        self._devices = devices and [devices[i % len(devices)] for i in range(hvd.local_size())]

    @property
    def root_device(self) -> torch.device:
        """This rank's device: the GPU with the number of its local rank, or the CPU."""
        return self._devices[self.local_rank] if self._devices else torch.device("cpu")

    # Data -----------------------------------------------------------------------------------

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """Arguments of the ``DistributedSampler`` that Lightning adds to data loaders."""
        seed = {} if self._seed is None else {"seed": self._seed}
        return {"num_replicas": self.world_size, "rank": self.global_rank, **seed}

    def process_dataloader(self, dataloader: Any) -> Any:
        """Let a random sampler that Lightning divides among the ranks draw alike on all of them."""
        for owner in (dataloader, getattr(dataloader, "batch_sampler", None)):
            divided = getattr(getattr(owner, "sampler", None), "dataset", None)
            sampler: Any = getattr(divided, "_sampler", None)
            if self._sampler_seeds is not None and getattr(sampler, "generator", True) is None:
                seed = torch.randint(2**62, (), generator=self._sampler_seeds, device="cpu")
                sampler.generator = torch.Generator().manual_seed(int(seed))
        return dataloader

    def _agree_on_seeds(self) -> None:
        """Ranks must divide the same permutation, also if they were seeded differently."""
        seeds = hvd.allgather_object((int(os.getenv("PL_GLOBAL_SEED", "0")), torch.initial_seed()))
        self._seed = seeds[0][0]
        if self._sampler_seeds is None and len(set(seeds)) > 1:
            self._sampler_seeds = torch.Generator().manual_seed(seeds[0][1])

    # Training -------------------------------------------------------------------------------

    def connect(self, model: Any) -> None:
        """Give ``torch.distributed`` the job's ranks; Lightning calls this before every run."""
        super().connect(model)  # type: ignore[misc]
        init_process_group()
        if (trainer := model._trainer) is not None:
            keep_ranks_independent(trainer)
            others = (one for one in trainer.callbacks if one is not self._callback)
            trainer.callbacks = [self._callback, *others]
            if torch.distributed.get_backend() == "gossip_hvd":
                data = trainer._data_connector
                data.prepare_data = partial(_prepare_data, data)

    def setup(self, trainer: Any) -> None:
        """Move the model to its device, load rank 0's weights, distribute the optimizers."""
        assert self.accelerator is not None
        self.accelerator.setup(trainer)
        self._agree_on_seeds()
        fitting = trainer.state.fn == "fit"
        if fitting and self._layer_sync is not None:
            from gossip_hvd.anywhere.trainers.synced_layers import SyncedLayers  # It needs Horovod.

            # Lightning's own layers span all nodes. A plugin of the user stays in place.
            is_lightnings = type(self._layer_sync).__name__ == "TorchSyncBatchNorm"
            self._synced = SyncedLayers() if is_lightnings else self._layer_sync
            self.model = self._synced.apply(self.model)
        self.model_to_device()
        assert self.model is not None
        self.model = self.precision_plugin.convert_module(self.model)
        broadcast_model(self.model)
        if fitting:
            self.setup_optimizers(trainer)
            for optimizer in self.optimizers:
                self._wrap(optimizer)
        self.setup_precision_plugin()

    def model_to_device(self) -> None:
        """Move the model to this rank's device."""
        assert self.model is not None
        self.model.to(self.root_device)

    @contextmanager
    def block_backward_sync(self) -> Iterator[None]:
        """Let backward passes accumulate gradients without averaging them."""
        with ExitStack() as stack:
            for optimizer in self.optimizers:
                stack.enter_context(optimizer.gossip.no_sync())
            yield

    def on_train_batch_start(self, *_: Any) -> None:
        """Let another rank log once rank 0 is lost."""
        rank_zero_only.rank = hvd.rank()

    def teardown(self) -> None:
        """Move the model back to the host; MPI and Horovod keep running for the next ``fit``."""
        if self._synced is not None:
            self.model = self._synced.revert(self.model)
            self._synced = None
        if self.lightning_module is not None and self.root_device.type != "cpu":
            self.lightning_module.cpu()
        self.precision_plugin.teardown()
        if self.accelerator is not None:
            self.accelerator.teardown()
        self.checkpoint_io.teardown()

    def _wrap(self, optimizer: torch.optim.Optimizer) -> None:
        if "gossip" not in vars(optimizer):
            assert self.model is not None
            hvd.DistributedOptimizer(optimizer, self.model.named_parameters(), **self._options)

    # Checkpoints: one rank writes the file, so it must hold whole tensors of a sharded model -----

    def save_checkpoint(self, checkpoint: Any, filepath: Any, storage_options: Any = None) -> None:
        """Write the file on rank 0, and on every machine if the machines meet by address."""
        if _writes_files():
            self.checkpoint_io.save_checkpoint(
                checkpoint, filepath, storage_options=storage_options
            )

    def remove_checkpoint(self, filepath: Any) -> None:
        """Remove the file where it was written; machines may share a disk."""
        if _writes_files():
            with suppress(FileNotFoundError):
                self.checkpoint_io.remove_checkpoint(filepath)

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """The model's state, with shards gathered from this rank's node; all ranks call this."""
        state = dtensors.state_of(self.lightning_module)
        state.update({name: _gathered(value) for name, value in state.items()})
        return state

    def optimizer_state(self, optimizer: Any) -> dict[str, Any]:
        """An optimizer's state, with shards gathered from this rank's node; all ranks call this."""
        if not any(map(dtensors.is_dtensor, _parameters(optimizer))):
            return super().optimizer_state(optimizer)  # type: ignore[misc,no-any-return]
        saved = dtensors.state_of(getattr(optimizer, "optimizer", optimizer))
        of_each = saved["state"].items()
        whole = {i: {name: _gathered(value) for name, value in one.items()} for i, one in of_each}
        return {**saved, "state": whole}

    def load_model_state_dict(self, checkpoint: Any, *args: Any, **kwargs: Any) -> None:
        """Load a checkpoint's model; each rank takes its shards."""
        own = dtensors.state_of(self.lightning_module)
        state = copy(checkpoint["state_dict"])
        state.update({name: _sharded_like(own.get(name), value) for name, value in state.items()})
        load = super().load_model_state_dict  # type: ignore[misc]
        load({**checkpoint, "state_dict": state}, *args, **kwargs)

    def load_optimizer_state_dict(self, checkpoint: Any) -> None:
        """Load a checkpoint's optimizers; each rank takes its shards."""
        states = []
        for optimizer, saved in zip(self.optimizers, checkpoint["optimizer_states"], strict=False):
            if any(map(dtensors.is_dtensor, own := _parameters(optimizer))):
                sharded = {
                    i: {name: _sharded_like(own[i], value) for name, value in one.items()}
                    for i, one in saved["state"].items()
                }
                saved = {**saved, "state": sharded}
            states.append(saved)
        load = super().load_optimizer_state_dict  # type: ignore[misc]
        load({**checkpoint, "optimizer_states": states})

    # World-wide operations ------------------------------------------------------------------

    def barrier(self, name: str | None = None) -> None:
        """Wait for all ranks, for at most ``GOSSIP_HVD_SHUTDOWN_TIMEOUT`` seconds."""
        wait_for_all(name or "barrier")

    def broadcast(self, obj: T, src: int = 0) -> T:
        """Return the object of rank ``src`` on every rank."""
        return hvd.broadcast_object(obj, src)

    def all_gather(self, tensor: torch.Tensor, group: Any = None, sync_grads: bool = False) -> Any:
        """Stack the tensors of all ranks in a new first dimension."""
        if sync_grads or not _is_world(group):  # Lightning sums the gradients, Horovod averages.
            return super().all_gather(tensor, group, sync_grads)  # type: ignore[misc]
        return hvd.allgather(tensor.detach().unsqueeze(0))

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Reduce a tensor over all ranks: its mean, sum, product, minimum or maximum."""
        if not isinstance(tensor, torch.Tensor):
            return tensor
        name = str(reduce_op or "mean").rpartition(".")[2].lower()
        if name in ("mean", "avg") and not tensor.is_floating_point():
            tensor = tensor.float()
        if not _is_world(group):
            op = getattr(torch.distributed.ReduceOp, name.replace("mean", "sum").upper())
            torch.distributed.all_reduce(tensor := tensor.clone(), op, group)
            return tensor / group.size() if name == "mean" else tensor
        return hvd.allreduce(tensor, op=getattr(hvd, REDUCTIONS.get(name, name.capitalize())))


def _writes_files() -> bool:
    current = session.current()
    return current.world.rank == current.reporting_rank


def _parameters(optimizer: Any) -> list[torch.Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def _gathered(value: Any) -> Any:
    """A sharded tensor as a whole one on the host; any other value as it is."""
    return value.full_tensor().cpu() if dtensors.is_dtensor(value) else value


def _sharded_like(target: Any, saved: Any) -> Any:
    """A saved tensor, sharded as the target is if they have one shape; otherwise as it is.

    Raises:
        CheckpointError: if the checkpoint holds one rank's shard, as earlier versions wrote it.
    """
    if dtensors.is_dtensor(saved):
        raise CheckpointError(
            "this checkpoint holds only rank 0's shards of a sharded model, so no run can resume "
            "from it. Checkpoints that this version writes hold the whole model."
        )
    if not (dtensors.is_dtensor(target) and getattr(saved, "shape", None) == target.shape):
        return saved
    from torch.distributed.tensor import distribute_tensor  # Older versions have no such module.

    return distribute_tensor(saved, target.device_mesh, target.placements)


def _is_world(group: Any) -> bool:
    return group is None or group is torch.distributed.group.WORLD


def _prepare_data(connector: Any) -> None:
    """Lightning's barrier around ``prepare_data`` needs gloo, which a fault-tolerant job lacks."""

    @contextmanager
    def barrier() -> Iterator[None]:
        yield
        wait_for_all("prepare_data", timeout=False)

    names = vars(sys.modules[type(connector).__module__])
    original = names.get("_InfiniteBarrier")
    names["_InfiniteBarrier"] = barrier
    try:
        with barrier():  # Old versions have none.
            type(connector).prepare_data(connector)
    finally:
        names["_InfiniteBarrier"] = original
