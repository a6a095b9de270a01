"""``GossipCallback``: the hooks that Lightning calls; ``fit.py`` does the work."""

from __future__ import annotations

from typing import Any, Literal

from gossip_hvd.anywhere.trainers.lightning.fit import Fit
from gossip_hvd.anywhere.trainers.lightning.searches import follow_search
from gossip_hvd.errors import unknown

DATA = ("auto", "shared", "own")


class Attaching:
    """Lets a ``Trainer`` of Lightning train by gossip, with the strategy that it has.

    The replicas are merged before each validation and checkpoint, and when training ends. With
    ``GOSSIP_HVD_MEET`` the machines are one job: they divide the training data, resume from the
    machine that is furthest, and decide together when to validate, save and stop. If a trainer has
    several of these callbacks, only the first one acts.

    Args:
        data: whether machines that meet have one training set, which they divide (``"shared"``),
            or each has its ``"own"``. ``"auto"`` compares the length and three samples.
        options: those of ``gossip_hvd.torch.ddp.attach``, such as ``method`` and ``recipe``.
            With ``same_batch=True`` the job is the training that one machine would do: each step
            has the rows that it would have there, and the machines divide them.

    Attributes:
        merges: whether the replicas are merged at all.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> from gossip_hvd.torch.lightning import GossipCallback
        >>> trainer = Trainer(callbacks=[GossipCallback(recipe="accurate")], logger=False)
    """

    merges = True

    def __init__(self, *, data: Literal["auto", "shared", "own"] = "auto", **options: Any) -> None:
        if data not in DATA:
            raise unknown("data", data, DATA)
        self._data = data
        self._options = options
        self._fit: Fit | None = None
        self._state: dict[str, Any] = {}
        self._log: Any = None
        self._is_chosen = False

    @property
    def state_key(self) -> str:
        """The key in a checkpoint; it is unique at first, since a trainer refuses equal ones."""
        name = type(self).__qualname__
        return name if self._is_chosen else f"{name} {id(self)}"

    @property
    def log(self) -> Any:
        """The module's ``log``, which Lightning lends to every callback."""
        return self._log

    @log.setter
    def log(self, log: Any) -> None:
        # A callback gets no other notice of a run before the process group and the loggers start.
        self._log = log
        if (trainer := getattr(getattr(log, "__self__", None), "_trainer", None)) is not None:
            self._prepare(trainer)

    def _prepare(self, trainer: Any) -> None:
        first, *others = (one for one in trainer.callbacks if isinstance(one, Attaching))
        # A new list, since Lightning is walking the old one.
        trainer.callbacks = [one for one in trainer.callbacks if one not in others]
        self._is_chosen = first is self
        if self._is_chosen and self._fit is None and trainer.state.fn == "fit":
            if follow_search(trainer, self._options):
                return
            self._fit = Fit(trainer, self, self._options, self._data)

    def setup(self, trainer: Any, *_: Any, **__: Any) -> None:
        """Connect the machines, unless that has happened."""
        self._prepare(trainer)
        if self._fit is not None:
            self._fit.connect()

    def on_fit_start(self, trainer: Any, _: Any) -> None:
        """Attach gossip to the model and all its optimizers.

        Raises:
            ConfigError: if there are several ranks, and the strategy neither uses DDP nor shards.
        """
        self.setup(trainer)
        # Other callbacks are to see the merged model.
        trainer.callbacks = sorted(trainer.callbacks, key=lambda one: one is not self)
        if self._fit is not None:
            self._fit.attach()

    def on_train_batch_start(self, _: Any, __: Any, ___: Any, index: int) -> None:
        """Say which batch the next gradients belong to."""
        if self._fit is not None:
            self._fit.begin_batch(index)

    def on_before_backward(self, *_: Any) -> None:
        """Tell gossip of a pass that only accumulates, where no DDP does."""
        if self._fit is not None:
            self._fit.begin_backward()

    def on_after_backward(self, *_: Any) -> None:
        """End what ``on_before_backward`` has begun."""
        if self._fit is not None:
            self._fit.end_backward()

    def on_train_batch_end(self, *_: Any) -> None:
        """Note that the replicas differ again."""
        if self._fit is not None:
            self._fit.end_batch()

    def on_validation_start(self, trainer: Any, module: Any, *_: Any) -> None:
        """Merge the replicas, if the script itself has started the validation."""
        if self._fit is not None:
            self._fit.replicas.merge()

    def on_validation_end(self, *_: Any) -> None:
        """Give all machines the same metrics, before other callbacks act on them."""
        if self._fit is not None:
            self._fit.end_validation()

    def on_train_end(self, trainer: Any, module: Any, *_: Any) -> None:
        """Merge the replicas."""
        if self._fit is not None:
            self._fit.end_training()

    def teardown(self, *_: Any, **__: Any) -> None:
        """Leave the trainer as it was."""
        if (fit := self._fit) is not None:
            self._state = fit.state_dict()
            self._fit = None
            fit.close()

    on_exception = teardown

    def on_save_checkpoint(self, trainer: Any, module: Any, *_: Any) -> None:
        """Do nothing: the replicas are merged before Lightning collects a checkpoint."""

    def on_train_start(self, *_: Any) -> None:
        """Do nothing: a resumed job has taken up its state before the sanity check."""

    def state_dict(self) -> dict[str, Any]:
        """Return the rounds and the division of the data, for Lightning's checkpoint."""
        return self._state if self._fit is None else self._fit.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Take note of what ``state_dict`` has put into a checkpoint."""
        self._state = state_dict
        if self._fit is not None:
            self._fit.saved.update(state_dict)
