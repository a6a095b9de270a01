"""Ends a step of ``method="auto"`` as ``engine/weights/equal_replicas.py`` has decided."""

from __future__ import annotations

from gossip_hvd import messages
from gossip_hvd.adapter.model import Model
from gossip_hvd.auto.sampling.sampler import StepSampler
from gossip_hvd.engine.weights.optimizer_state import OptimizerState


def is_repair_due(model: Model) -> bool:
    """Return whether ``repair_replicas`` has anything to do at the end of this step."""
    return model.engine.needs_merge or model.engine.replicas.wants_sample


def repair_replicas(model: Model, state: OptimizerState, sampler: StepSampler) -> None:
    """Merge the replicas if that is due, and sample the weights if the next round compares them."""
    engine = model.engine
    if engine.needs_merge:
        model.run(engine.merge_replicas(state))
        model.session.replicas.mark_equal()
        if engine.replicas.is_unexpected and engine.replicas.weights_differ:
            messages.warn(f"drift: {model.number}", _merged(engine.number), where="job")
    if engine.replicas.wants_sample and (sample := sampler.read_weights()) is not None:
        engine.replicas.keep_sample(sample.values, sampler.weight_spacing)


def _merged(reductions: int) -> str:
    return (
        f"the ranks average their gradients, and still had different weights after {reductions} "
        "gradient reductions, so the job has merged their weights and optimizer states. "
        "Likely causes: weights were loaded on some ranks and not broadcast; or a learning rate or "
        "a loss scale differs, as when a scheduler runs on one rank or has missed steps in join. "
        "Then they will part again."
    )
