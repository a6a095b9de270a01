"""Lists the checks that only PyTorch has, and holds those of the first step."""

from __future__ import annotations

from torch import distributed
from torch.nn.parallel import DistributedDataParallel

from gossip_hvd import messages
from gossip_hvd.advice import name_of
from gossip_hvd.torch.core.checks.gossip_guards import Masks
from gossip_hvd.torch.core.checks.local_parameters import GradientMarks
from gossip_hvd.torch.core.checks.observers import TorchCheck
from gossip_hvd.torch.core.checks.saved_replica import SavedParameters
from gossip_hvd.torch.core.hooks import modules
from gossip_hvd.torch.core.operations import dtensors


class FirstStep(TorchCheck):
    """Looks on rank 0 at what has become of model and optimizer before their first step."""

    def start(self) -> bool:  # noqa: D102
        return self.sampler.session.world.rank == 0

    def on_step_call(self) -> None:  # noqa: D102
        self.sampler.unsubscribe(self)
        self.look()

    def look(self) -> None:
        """Warn of the mistake that this check is for."""
        raise NotImplementedError


class ResumedOptimizer(FirstStep):
    """The optimizer has a history, and the method begins again."""

    topic = "resumed optimizer"

    def look(self) -> None:  # noqa: D102
        model = self.seen.model
        begins = model.base_method.phased and not model.engine.alone and model.engine.number == 0
        if begins and (steps := self.seen.optimizer.steps_taken()) is not None:
            messages.warn(
                self.topic,
                f"this optimizer has taken {steps or 'some'} steps before, and method "
                f"{model.base_method.name!r}, whose rounds follow a schedule, begins at round 0 "
                "again. Save and load optimizer.gossip.state_dict() on every rank too, or use "
                f"{name_of('hvd.save_checkpoint')} and {name_of('hvd.restore')}; or call "
                f"optimizer.gossip.begin_at({steps or 'round'}) on all ranks after the broadcasts.",
                where="rank_0",
                once=True,
            )


class LateSharding(FirstStep):
    """The model was sharded after its optimizer had been made."""

    topic = "late sharding"

    def look(self) -> None:  # noqa: D102
        names = self.seen.parameters.names
        if any(p.grad is not None or dtensors.is_dtensor(p) for p in names):
            return
        sharded = (p for module in dtensors.fsdp_modules() for p in module.parameters())
        if {p.shape for p in sharded if p.grad is not None} & {p.shape for p in names}:
            self.warn(
                "no parameter of this optimizer has a gradient, and those of a sharded model have: "
                "fully_shard replaces parameters, so this step trains nothing. "
                + dtensors.OPTIMIZER_LAST,
            )


class InsideDdp(FirstStep):
    """A ``DistributedDataParallel`` averages the same gradients."""

    topic = "DDP"

    def look(self) -> None:  # noqa: D102
        if not (distributed.is_available() and distributed.is_initialized()):
            return
        names = self.seen.parameters.names
        for wrapper in modules.known():
            if not isinstance(wrapper, DistributedDataParallel):
                continue
            name = next((names[p] for p in wrapper.parameters() if p in names), None)
            attached = hasattr(getattr(wrapper, "reducer", None), "reductions")  # by ``attach``
            current, ranks = self.seen.model.session, wrapper.process_group.size()
            is_node = current.own_job and ranks == len(current.node_ranks)
            if name is not None and ranks > 1 and not (attached or is_node):
                self.warn(
                    f"two libraries average at once: {name!r} lies in a DistributedDataParallel, "
                    f"which all-reduces every gradient over {ranks} ranks, so gossip saves "
                    "nothing. A trainer that has made this wrapper (transformers.Trainer and "
                    "Accelerate do under mpirun) also divides the data among the ranks, again if "
                    "you have divided it. Train the model without the wrapper, or give the wrapper "
                    "itself to attach; for trainers see docs/reference/integrations.md.",
                )


TORCH_CHECKS = (GradientMarks, ResumedOptimizer, LateSharding, InsideDdp, SavedParameters, Masks)
"""The checks that a model of PyTorch has after those of ``CHECKS``."""
