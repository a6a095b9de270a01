"""The models, optimizers and schedules that a machine gets when it is behind or returns."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import copy
from typing import Any

import torch

from gossip_hvd.adapter.loop_state import LoopState
from gossip_hvd.adapter.registry import everywhere, running
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.torch.core.model import quantized
from gossip_hvd.torch.core.model.broadcasting import broadcast_differing
from gossip_hvd.torch.core.model.saved import FORMAT
from gossip_hvd.torch.core.operations import dtensors
from gossip_hvd.torch.core.operations.digests import digest_of
from gossip_hvd.torch.core.operations.pieces import is_wrapper
from gossip_hvd.torch.core.operations.trusted import trust_options
from gossip_hvd.torch.core.step.events import trainings

MARKS = ("_wrapped_by_lr_sched", "_with_counter")
"""How PyTorch's schedules mark the method whose calls they count; the second up to 2.4."""


class TorchLoopState(LoopState):
    """The state of a PyTorch training loop.

    Args:
        parts: by name, objects with ``state_dict`` and ``load_state_dict``.
    """

    form = FORMAT

    def __init__(self, parts: Mapping[str, Any]) -> None:
        self.parts = dict(parts)
        trust_options(self.parts.values())

    @property
    def has_trained(self) -> bool:
        """Whether an optimizer has counted a step."""
        optimizers = (p for p in self.parts.values() if isinstance(p, torch.optim.Optimizer))
        return any(map(steps_of, optimizers))

    def collect(self) -> Any:
        """Return the state of every part; of a sharded one, this rank's shards."""
        dtensors.reshard(dtensors.fsdp_modules())
        return {name: state_to_send(part) for name, part in self.parts.items()}

    def load(self, values: Any) -> None:
        """Load every part; raises ConfigError if one does not fit."""
        try:
            if values.keys() != self.parts.keys():
                raise ValueError(f"it has {sorted(values)}, and this one {sorted(self.parts)}.")
            for name, state in values.items():
                load_part(self.parts[name], state)
        except (KeyError, RuntimeError, ValueError) as error:
            raise ConfigError(
                f"the running job has another model or state: {f'{error}'.strip().rstrip('.')}. "
                "Start this machine with the same script and arguments as the others."
            ) from None

    def equalize(self) -> None:
        """Give all ranks the first one's values of the trained parameters that differ."""
        common = everywhere(session.current().world, "the first weights")
        trained = [p for one in trainings(common) for p in one.parameters.names]
        broadcast_differing([parameter.detach() for parameter in trained], 0)

    def require_whole(self) -> None:
        """Raise ConfigError if the parts lack something that this job trains."""
        if missing := missing_from([*self.parts.values()]):
            raise ConfigError(
                f"gossip.steps lacks {missing}, and a machine that returns needs it: "
                "gossip.steps(…, schedule=schedule)."
            )


def state_to_send(part: Any) -> Any:
    """Return a ``state_dict`` with this rank's shards, and fingerprints of quantized weights."""
    if isinstance(part, torch.nn.Module):
        return dtensors.as_shards(dict(quantized.with_fingerprints(dtensors.state_of(part))))
    if isinstance(part, torch.optim.Optimizer):
        return dtensors.as_shards(dict(dtensors.state_of(part)))
    return part.state_dict()


def load_part(part: Any, state: Any) -> None:
    """Load a state, but not the frozen tensors of a model that has them already.

    Quantized layers refuse their own ``state_dict``, and need not be loaded either.

    Raises:
        ValueError: if the state has other quantized weights.
    """
    if isinstance(part, torch.nn.Module) and not dtensors.has_shards(state):
        own = quantized.with_fingerprints(dtensors.state_of(part, keep_vars=True))
        state = quantized.with_fingerprints(state)
        for name, value in own.items():
            both = quantized.is_fingerprint(value) and quantized.is_fingerprint(state.get(name))
            if both and not quantized.is_same_weight(value, state[name]):
                raise ValueError(f"its quantized weight {name!r} has other values.")
        same = {name for name, value in own.items() if _is_frozen_copy(value, state.get(name))}
        if same and own.keys() == state.keys():
            part.load_state_dict({n: v for n, v in state.items() if n not in same}, strict=False)
            return
    if isinstance(part, torch.optim.Optimizer):
        state = _in_own_tensors(part, state)
    if isinstance(part, torch.nn.Module | torch.optim.Optimizer):
        dtensors.load_shards(part, state)
    else:
        part.load_state_dict(state)


@torch.no_grad()
def _in_own_tensors(optimizer: torch.optim.Optimizer, saved: Any) -> Any:
    """Copy a state from the host into the optimizer's tensors on a GPU, and return it with those.

    ``load_state_dict`` would put a second state beside the old one, and a full GPU has no room.
    """
    if type(saved) is not dict or not isinstance(saved.get("state"), dict):
        return saved  # The optimizer has a format of its own.
    numbers = [number for group in saved.get("param_groups", ()) for number in group["params"]]
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    states = copy(saved["state"])
    for number, parameter in zip(numbers, parameters, strict=False):
        own = optimizer.state.get(parameter)
        if not (isinstance(own, dict) and isinstance(states.get(number), dict)):
            continue
        loaded = {
            key: own[key].copy_(value)
            for key, value in states[number].items()
            if _can_take(own.get(key), value)
        }
        if loaded:
            states[number] = states[number] | loaded
    return {**saved, "state": states}


def _can_take(own: Any, value: Any) -> bool:
    """Whether a tensor on a GPU can be overwritten with one from the host."""
    if not (isinstance(own, torch.Tensor) and isinstance(value, torch.Tensor)):
        return False
    if own.is_cpu or not value.is_cpu or is_wrapper(own):
        return False
    is_dense = own.layout == value.layout == torch.strided and 0 not in own.stride()
    return is_dense and own.shape == value.shape and own.dtype == value.dtype


def _is_frozen_copy(own: Any, other: Any) -> bool:
    if quantized.is_fingerprint(own):
        return quantized.is_fingerprint(other)
    if not (isinstance(own, torch.Tensor) and isinstance(other, torch.Tensor)):
        return False
    if own.requires_grad or dtensors.is_dtensor(own):
        return False
    alike = own.dtype == other.dtype and own.shape == other.shape
    return alike and (own.is_meta or digest_of(own) == digest_of(other))


def steps_of(optimizer: torch.optim.Optimizer) -> int:
    """Return the steps that an optimizer is known to have taken, at least.

    Adam counts them. SGD does not, but has taken one if it has a momentum.
    """
    states = (state for state in optimizer.state.values() if isinstance(state, dict))
    counts = (state.get("step", any(map(torch.is_tensor, state.values()))) for state in states)
    return max((int(count) for count in counts if count is not None), default=0)


def has_state(value: Any) -> bool:
    """Return whether a value is loaded in place, as models, optimizers and schedules are."""
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


def missing_from(values: Sequence[Any]) -> str:
    """Name what this job trains and these models, optimizers and schedules lack; or nothing."""
    modules = [value for value in values if isinstance(value, torch.nn.Module)]
    held = {id(parameter) for module in modules for parameter in module.parameters()}
    missing = []
    for training in trainings(running()):
        if (optimizer := training.optimizer.found()) is None:
            continue
        if not held.issuperset(map(id, training.parameters.names)):
            missing.append("the model")
        if not any(value is optimizer for value in values):
            missing.append("the optimizer")
        scheduled = any(hasattr(optimizer.step, mark) for mark in MARKS)
        if scheduled and not any(getattr(v, "optimizer", None) is optimizer for v in values):
            missing.append("the schedule of its learning rate")
    return " and ".join(missing)
