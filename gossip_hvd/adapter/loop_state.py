"""The state of a training loop, which a machine gets when it is behind or returns."""

from __future__ import annotations

from typing import Any

from gossip_hvd.checkpoint.format import Format


class LoopState:
    """All that a machine needs to go on at another machine's step; each framework has a subclass.

    Attributes:
        form: how the framework's tensors become bytes.
    """

    form: Format

    @property
    def has_trained(self) -> bool:
        """Whether the optimizer has a state; this decides between machines at the same step."""
        return False

    def settings(self) -> dict[str, str]:
        """Return the trainer's settings; those that differ between machines are named."""
        return {}

    def collect(self) -> Any:
        """Return the models, optimizers, schedules and counters, as values of a checkpoint."""
        raise NotImplementedError

    def load(self, values: Any) -> None:
        """Load what ``collect`` has returned on another machine.

        Raises:
            ConfigError: if it belongs to another model.
        """
        raise NotImplementedError

    def require_whole(self) -> None:
        """Raise ConfigError if the state lacks something that another machine would need."""

    def before_giving(self) -> None:
        """Prepare for ``collect`` at the start, when no machine is further than this one."""

    def equalize(self) -> None:
        """Give all ranks the same weights, in case machines have loaded replicas of their own."""
