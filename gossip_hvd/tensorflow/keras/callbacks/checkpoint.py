"""``GossipCheckpoint``: a job that uses ``fit`` saves itself, and goes on after a restart.

Each rank saves the epoch, the state of its gossip and all variables of model and optimizers. Some
of them differ even inside a node, such as batch norm's statistics and the state of dropout's random
numbers. ``gossip_hvd.checkpoint`` writes the files.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from gossip_hvd import messages
from gossip_hvd.adapter.local_parameters import warn_of_not_restored
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.checkpoint import folder, job
from gossip_hvd.checkpoint.content import Content
from gossip_hvd.checkpoint.directories import located
from gossip_hvd.checkpoint.job import Found, Party
from gossip_hvd.checkpoint.merge import Merge, common_masses
from gossip_hvd.checkpoint.together import load_newest, with_all_ranks
from gossip_hvd.errors import CheckpointError, ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.tensorflow.buffers import buffers_among
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.callbacks.base import (
    Callback,
    build_for,
    built,
    optimizers_of,
    use_loaded_statistics,
)
from gossip_hvd.tensorflow.keras.callbacks.progress import FitProgress, Logs
from gossip_hvd.tensorflow.keras.distributed import Distributed
from gossip_hvd.tensorflow.keras.local_variables import local_state
from gossip_hvd.tensorflow.keras.names import name_of
from gossip_hvd.tensorflow.keras.nesting import nested, variables_of
from gossip_hvd.tensorflow.keras.saved import FORMAT, from_saved
from gossip_hvd.tensorflow.keras.versions import version_of
from gossip_hvd.tensorflow.variables import dtype_name, local_among, without_tables


class FinishedFit(NamedTuple):
    """A ``fit`` that has ended: its model, its ``epochs``, and whether it has saved."""

    model: Callable[[], Any] = lambda: None
    epochs: int = 0
    has_saved: bool = False


finished_fits: dict[Path, FinishedFit] = {}
"""This program's last one in each directory."""

PARTS = {"epoch", "gossip", "variables"}
"""What every rank saves."""

OPTIONAL = {"monitors", "position", "optimizers", "local"}
"""What it saves if ``fit`` has callbacks that watch a metric, if SIGTERM has interrupted an epoch,
and if the model has several optimizers: for each, the numbers of the variables that it trains.
``local`` has the names of the model's local variables, and the numbers of these and their state.

With several distributed optimizers, ``gossip`` is a list of their states."""


class GossipCheckpoint(Callback):
    """Save checkpoints during ``fit``, and go on from the newest when training begins.

    Put it last in the list of callbacks, and give each model a directory of its own. It saves all
    optimizers that are attributes of the model, such as the two of a GAN.

    With the same nodes as before, a resumed training gives the same weights, to the bit, as one
    that never stopped, if the training itself is deterministic and the order of the data depends on
    the epoch only. Other nodes start from the mean of the old ones, except for variables that each
    rank trains by itself: as many ranks get their own back, and any other number of ranks keeps the
    present ones. ``ModelCheckpoint``, ``EarlyStopping`` and ``ReduceLROnPlateau`` go on with their
    best values and their patience.

    The state of your own callbacks is not saved. When a job resumes within an epoch, it skips the
    finished batches, but callbacks still see them.

    On machines that meet by address, every machine keeps the checkpoints on its own disk, and all
    go on from the newest one that any of them has. There it also saves after SIGTERM and
    ``request_stop``, whatever ``on_terminate`` is, and the job goes on with the next batch.

    Args:
        directory: of the checkpoints: one that all nodes see, or one on each node.
        every: the number of epochs between checkpoints.
        keep: how many of the newest checkpoints to keep; those of other trainings always stay.
        resume: whether to go on from the newest checkpoint; ``fit`` then begins with the next
            epoch.
        on_terminate: whether to save and leave on SIGTERM, which batch systems send before they end
            a job. If any rank receives it, all ranks stop after the same batch, save together and
            leave with exit code 143. The resumed job goes on with the next batch; on other nodes it
            repeats the interrupted epoch, with the weights of the last batch.

    Attributes:
        progress: set while machines that meet by address run ``fit`` as one job.
        is_interrupted: whether that job stops within an epoch, which must not count as finished.

    Raises:
        ConfigError: if ``every`` or ``keep`` is less than 1, and when training begins, if the model
            would take over the weights of an earlier ``fit``'s model.

    Example:
        >>> import tempfile
        >>> model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2)])
        >>> model.compile(hvd.DistributedOptimizer("sgd"), "mse")
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     saving = [hvd.callbacks.GossipCheckpoint(folder, every=1)]
        ...     history = model.fit(np.ones((8, 4)), np.ones((8, 2)), callbacks=saving, verbose=0)
    """

    def __init__(
        self,
        directory: str | Path,
        every: int = 1,
        keep: int = 2,
        resume: bool = True,
        *,
        on_terminate: bool = False,
    ) -> None:
        super().__init__()
        if every < 1 or keep < 1:
            raise ConfigError(f"every={every}, keep={keep}: expected 1 or more of both.")
        self.directory, self.every, self.keep, self.resume = located(directory), every, keep, resume
        self.on_terminate = on_terminate
        self.progress: FitProgress | None = None
        self.is_interrupted = self._has_saved = False
        self._callbacks_of_fit: list[Any] = []
        self._own_progress = FitProgress(self._callbacks_of_fit, 0, hides=False)

    def set_model(self, model: Any) -> None:
        """Keras's ``set_model``."""
        super().set_model(model)
        self._own_progress.set_model(model)

    @property
    def _progress(self) -> FitProgress:
        """That of the job, which Keras calls; else its own, to which it passes the calls on."""
        return self.progress or self._own_progress

    def on_train_begin(self, logs: Logs = None) -> None:
        """Go on from the newest checkpoint, if there is one."""
        if self.progress and session.current().roster.is_joining:
            return  # The running job is further than this machine's disk.
        resumes = self._must_resume()
        if resumes and not self._distributed():  # This model has no rounds.
            self._go_on()
        elif resumes:
            session.current().recovery.resume(self._go_on)
        if self._handles_sigterm:
            session.on_terminate(self._leave)
            session.current().terminator.explicit = True

    @property
    def _epochs(self) -> int:
        return int((self.params or {}).get("epochs") or 0)

    def _must_resume(self) -> bool:
        """Return whether to load the newest checkpoint, which only more epochs continue."""
        last = finished_fits.get(self.directory, FinishedFit())
        is_same_model = last.model() is self.model
        is_repeated = 0 < self._epochs <= last.epochs
        if self.resume and is_repeated and not is_same_model and folder.finished(self.directory):
            raise ConfigError(
                f"GossipCheckpoint would begin this fit with the weights in {self.directory}, "
                "which an earlier fit of this program has trained in another model. Give each "
                "training a directory of its own. To go on from them, raise epochs."
            )
        finished_fits.pop(self.directory, None)
        self._has_saved = last.has_saved and is_same_model
        return self.resume and not (self._has_saved and is_repeated)

    @property
    def _handles_sigterm(self) -> bool:
        return self.on_terminate and self.progress is None

    def _go_on(self) -> None:
        """Restore the newest checkpoint, and say so."""
        if (path := self.restore()) is None or session.current().world.rank:
            return
        epoch = self.model._initial_epoch
        messages.detail(f"fit continues after epoch {epoch}, with the weights of {path}.")

    def on_epoch_begin(self, epoch: int, logs: Logs = None) -> None:
        """Remember the epoch, in case it is interrupted."""
        self._own_progress.on_epoch_begin(epoch, logs)

    def on_train_batch_begin(self, batch: int, logs: Logs = None) -> None:
        """Begin to skip the batches that a checkpoint has behind it."""
        super().on_train_batch_begin(batch, logs)
        self._own_progress.on_train_batch_begin(batch, logs)

    def on_train_batch_end(self, batch: int, logs: Logs = None) -> None:
        """Save and leave, if a rank has received SIGTERM.

        Raises:
            SystemExit: on all ranks after the same batch.
        """
        self._own_progress.on_train_batch_end(batch, logs)
        if self._handles_sigterm and not self._own_progress.is_skipping:
            session.end_of_iteration()

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        """Save after every ``every``-th epoch."""
        self._own_progress.on_epoch_end(epoch, logs)
        if (epoch + 1) % self.every == 0 and not self.is_interrupted:
            self.save(epoch)

    def on_train_end(self, logs: Logs = None) -> None:
        """Save and leave, if a rank has received SIGTERM during the last batch.

        Raises:
            SystemExit: as ``on_train_batch_end``.
        """
        # Otherwise Keras would begin the next fit with this epoch too.
        self.model._initial_epoch = None
        finished_fits[self.directory] = FinishedFit(
            weakref.ref(self.model), self._epochs, self._has_saved
        )
        if self._handles_sigterm:
            session.end_of_iteration()
            session.current().terminator.forget(self._leave)
        self._own_progress.forget()

    def _leave(self) -> None:
        """Save before the job ends on SIGTERM."""
        self.save(self._progress.epoch - 1)

    def save(self, epoch: int) -> Path:
        """Write a checkpoint; all ranks must call.

        Args:
            epoch: the last whole epoch.

        Returns:
            The folder of the checkpoint.

        Raises:
            CheckpointError: on every rank, if one cannot write.
        """
        gossips = (getattr(one, "gossip", None) for one in self._distributed())
        states = [one.state_dict() if one is not None and one.begun else None for one in gossips]
        held = states if len(states) > 1 else next(iter(states), None)

        def content() -> Content:
            values = [np.asarray(v.numpy()) for v in self._variables()]
            state = {"epoch": epoch, "gossip": held, "variables": values}
            if self._has_several:
                state["optimizers"] = self._trained_variables()
            if local := local_among(without_tables(self.model.variables)):
                state["local"] = {"names": [*map(name_of, local)], "numbers": self._numbers(local)}
            snapshot = self._progress.snapshot()
            if snapshot["position"] and snapshot["epoch"] == epoch + 1:
                state["position"] = snapshot["position"]
            if snapshot["monitors"]:
                state["monitors"] = snapshot["monitors"]
            return FORMAT.content(state)

        path = with_all_ranks(
            lambda party: job.save(party, self.directory, content, self.keep, [self.model])
        )
        self._has_saved = True
        return path

    def restore(self) -> Path | None:
        """Load the newest complete checkpoint; all ranks must call, with a built model.

        Returns:
            The folder of the checkpoint; None if there is none.

        Raises:
            CheckpointError: on every rank, if there are checkpoints but none is complete, or if the
                newest complete one does not fit.
        """
        if (loaded := self._load_newest()) is None:
            return None
        path, state, merged = loaded
        epoch, is_job = state["epoch"] + 1, self.progress is not None
        at_batch = is_job or (self.on_terminate and not merged)
        inside = state.get("position") if at_batch else None
        snapshot = {"epoch": epoch, "position": inside, "monitors": state.get("monitors", {})}
        # Callbacks that see the skipped batches may change any variable meanwhile.
        self._progress.resume(snapshot, None if is_job else self._load_newest)
        version_of(self.model).begin_with_epoch(self.model, epoch)
        return path

    def _load_newest(self) -> tuple[Path, dict[str, Any], bool] | None:
        """Load variables and gossip; return the folder, the state, and whether it is a mean."""
        for optimizer in self._distributed():  # A copy has no gossip yet.
            optimizer.enter_job()
        loaded = load_newest(
            self.directory,
            [self.model],
            own=_state if self._all_have_the_newest() else None,
            mean=lambda found: _mean(found, self._layers(), buffers_among(self._variables())),
            load=lambda state, found: self._load(state, found),
        )
        if loaded is None:
            return None
        party, found, state, merged = loaded
        if merged and not party.world.rank:
            messages.warn(
                "restored the mean",
                f"{found.path} {found.whole.why_merged(party.cluster)}: every node starts from "
                "the mean of the saved weights and optimizer states, and the method starts again "
                "at the saved round.",
            )
        for optimizer, saved in zip(self._distributed(), _listed(state["gossip"]), strict=False):
            if saved is not None and merged:
                optimizer.gossip.begin_at(saved["round"])
            elif saved is not None:
                optimizer.gossip.load_state_dict(saved)
        return found.path, state, merged

    def _all_have_the_newest(self) -> bool:
        """Whether no machine that meets by address has a new disk, or one that is behind."""
        current = session.current()
        if not current.own_job or current.roster.joins_sites:
            return True
        newest = None
        if current.world.rank == current.cluster.machine_of(current.world.rank)[0]:
            with suppress(OSError):  # The restore reports it.
                newest = max(folder.finished(self.directory), default=-1)
        return len({*gather_values(current.world, newest, job.RESTORE)} - {None}) <= 1

    def _load(self, state: Mapping[str, Any], found: Found) -> None:
        """Set the variables of model and optimizers.

        Raises:
            CheckpointError: if they do not fit.
        """
        values: Sequence[Array | None] = state["variables"]  # None for one that is left out
        has_several = "optimizers" in state  # Older checkpoints have only ``model.optimizer``.
        if has_several:
            self._build_optimizers(state["optimizers"], found)
        elif not built(self.model):
            raise CheckpointError(
                f"{found.path}: the model has no variables yet to restore: call "
                "model.build(shape) before fit."
            )
        variables = self._variables(of_all=has_several)
        outer = [] if has_several else version_of(self.model).state(self.model.optimizer)
        if outer and len(values) == len(
            {*map(id, [*without_tables(self.model.variables), *outer])}
        ):
            del variables[len(values) :]  # Older checkpoints lack the optimizer inside a wrapper.
        pairs = [
            (v, saved) for v, saved in zip(variables, values, strict=False) if saved is not None
        ]
        fits = all((tuple(v.shape), dtype_name(v)) == (a.shape, a.dtype.name) for v, a in pairs)
        if not fits or len(variables) != len(values):
            raise CheckpointError(
                f"{found.path}: it holds {len(values)} variables of other shapes or dtypes than "
                f"the {len(variables)} of model and optimizer. Build the same model with the same "
                "optimizer."
            )
        for variable, saved in pairs:
            variable.assign(saved)
        use_loaded_statistics(self.model)

    def _optimizers(self) -> dict[str, Any]:
        return {name: one for name, one in optimizers_of(self.model).items() if one is not None}

    @property
    def _has_several(self) -> bool:
        return len(optimizers_of(self.model)) > 1

    def _distributed(self) -> list[Any]:
        """The model's distributed optimizers, also those inside of others, each once."""
        every = (one for outer in self._optimizers().values() for one in nested(outer))
        return [*{id(one): one for one in every if isinstance(one, Distributed)}.values()]

    def _trained_variables(self) -> dict[str, list[int]]:
        """For each optimizer, the places of its variables in the model; none before its build.

        Raises:
            CheckpointError: if one trains a variable that the model does not have.
        """
        key, found = framework().key, {}
        places = {key(v): i for i, v in enumerate(without_tables(self.model.variables))}
        for name, optimizer in self._optimizers().items():
            trained = version_of(optimizer).trained(optimizer)
            if outside := [v for v in trained if key(v) not in places]:
                raise CheckpointError(
                    f"model.{name} trains {name_of(outside[0])!r}, which is not among the model's "
                    "variables and would not be saved: make it by model.add_weight."
                )
            found[name] = [places[key(v)] for v in trained]
        return found

    def _build_optimizers(self, trained: Mapping[str, list[int]], found: Found) -> None:
        """Build each of several optimizers for the variables that it had when it was saved.

        Raises:
            CheckpointError: if the model has other optimizers, or lacks those variables.
        """
        optimizers, variables = self._optimizers(), without_tables(self.model.variables)
        last = max((place for places in trained.values() for place in places), default=-1)
        if [*trained] != [*optimizers] or last >= len(variables):
            raise CheckpointError(
                f"{found.path}: it does not fit a model with {len(variables)} variables and the "
                f"optimizers {', '.join(optimizers)}. Build the same model before fit."
            )
        for name, places in trained.items():
            if places:
                build_for([variables[place] for place in places], optimizers[name])

    def _variables(self, *, of_all: bool = True) -> list[Any]:
        """Every variable of the model, and of all optimizers or its own, once, in a fixed order."""
        optimizers = self._optimizers().values() if of_all else [self.model.optimizer]
        state = [v for one in optimizers for v in variables_of(one, as_listed=True)]
        every = [*without_tables(self.model.variables), *state]
        return list({id(v): v for v in every}.values())

    def _numbers(self, local: Sequence[Any]) -> list[int]:
        """Return the places in ``_variables`` of local variables and of their optimizers' state."""
        key, found = framework().key, [*local]
        keys = {*map(key, local)}
        for optimizer in self._optimizers().values():
            are_local = {key(v) in keys for v in version_of(optimizer).trained(optimizer)}
            if True in are_local:
                is_shared = False in are_local
                found += local_state(optimizer, local) if is_shared else variables_of(optimizer)
        ids = {*map(id, found)}
        return [i for i, variable in enumerate(self._variables()) if id(variable) in ids]

    def _layers(self) -> dict[str, str]:
        """By the number of each variable, its layer's name. The optimizer counts as one layer."""
        names = {id(v): name_of(v) for v in without_tables(self.model.variables)}
        paths = {key: name.rpartition("/")[0] or name for key, name in names.items()}
        return {str(i): paths.get(id(v), "optimizer") for i, v in enumerate(self._variables())}


def _state(party: Party, found: Found) -> dict[str, Any]:
    """The state that this rank has saved."""
    state = job.state_of(found, party.node, party.place, from_saved)
    if (
        not isinstance(state, dict)
        or set(state) - OPTIONAL != PARTS
        or not isinstance(state["epoch"], int)
    ):
        raise _foreign(found)
    return state


def _listed(gossip: Any) -> list[Any]:
    """The saved states of all distributed optimizers; None for one that had not begun."""
    return gossip if isinstance(gossip, list) else [gossip]


def _foreign(found: Found) -> CheckpointError:
    return CheckpointError(f"{found.path} was not written by GossipCheckpoint.")


def _mean(found: Found, layers: Mapping[str, str], buffers: Iterable[int]) -> dict[str, Any]:
    """The mean of all saved states, for nodes other than those that saved."""
    files, world = Merge(found), session.current().world
    try:
        gossip = files.plain(["gossip"])
        begun = [[one for one in _listed(its) if one is not None] for its in gossip]
        if not all(isinstance(one, dict) and "mass" in one for its in begun for one in its):
            raise _foreign(found)
        masses = common_masses(begun)
        state = {"epoch": files.first(["epoch"], from_saved), "gossip": gossip[0]}
        for part in OPTIONAL.intersection(files.plain([])[0]):
            state[part] = files.first([part], from_saved)
        local = _differing(files, state["local"]["numbers"]) if "local" in state else []
        values = state["variables"] = files.model(
            ["variables"],
            masses,
            from_saved,
            lambda i: layers.get(i, i),
            but={*map(str, local)},
            buffers={*map(str, buffers)},
        )
        has_own = local and files.ranks == world.size
        own = files.of_rank(world.rank, ["variables"], from_saved) if has_own else None
        for i in local:
            values[i] = own[i] if own else None
    finally:
        files.close()
    if world.rank == 0:
        files.warn(begun[0])
        warn_of_not_restored(state["local"]["names"] if local else (), files.ranks, world.size)
    return state


def _differing(files: Merge, local: list[int]) -> list[int]:
    """Return these numbers of variables, or none if all ranks have saved the same values there."""
    others = {*range(len(files.plain(["variables"])[0]))}.difference(local)
    return local if files.differs(["variables"], but={*map(str, others)}) else []
