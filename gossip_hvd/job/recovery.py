"""How does saved state return to a job, and how does a program's state reach a node that joins?

``Recovery`` is the interface, and gives the answers for a job whose nodes are fixed.
``anywhere/elastic/recovery.py`` answers for a job in which nodes may be lost or join.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar

from gossip_hvd.buffer.layout import Layout
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.saving.state import Saved, checked
from gossip_hvd.errors import CheckpointError, ConfigError
from gossip_hvd.job.agreement import require_agreement, require_success
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport.world import World

T = TypeVar("T")


class Recovery:
    """Decides what a job saves of its rounds, and what it takes from a checkpoint.

    Args:
        world: all ranks.
        cluster: the nodes with which the job starts.
        detects_sites: whether the job groups machines into sites by measurement.
    """

    def __init__(self, world: World, cluster: Cluster, *, detects_sites: bool) -> None:
        self._world = world
        self._cluster = cluster
        self._has_found_sites = detects_sites and bool(cluster.machines)

    def resume(self, restore: Callable[[], None]) -> None:
        """Let a training loop that begins go on from what was saved, by calling ``restore``."""
        restore()

    def require_reachable(self, number: int, reductions: int) -> None:
        """Raise ConfigError if a model with so many reductions cannot go on with this round."""

    def before_saving(self, drain: Callable[[], None]) -> None:
        """Prepare a model for saving its state; with fixed nodes a round in flight is saved too."""

    def read_checkpoint(
        self, nodes: Sequence[Sequence[int]], own: Callable[[], T], mean: Callable[[], T]
    ) -> T:
        """Read what these nodes have saved: this rank's own state, or the mean if nodes differ."""
        return own() if nodes == self._cluster.nodes else mean()

    def agreed_state(
        self, state: Mapping[str, Any], engine: Engine, earlier_layouts: Sequence[Layout]
    ) -> Saved:
        """Return this rank's saved state, or raise CheckpointError on all if one does not fit."""
        what, world = "load_state_dict", self._world
        saved, failure = None, ""
        try:
            saved = checked(state, engine, earlier_layouts)
        except CheckpointError as error:
            failure = str(error)
            if self._has_found_sites:
                failure += " This job has found sites; GOSSIP_HVD_SITES=none turns that off."
        require_success(world, what, failure)
        assert saved is not None
        facts = {
            "the saved round": saved.round,
            "an exchange in flight": saved.snapshot is not None,
        }
        try:
            require_agreement(world, what, {**facts, "the choice of auto": f"{saved.chosen}"})
        except ConfigError as error:
            raise CheckpointError(str(error)) from None
        return saved

    def commits(self, state: ProgramState, known: Commits) -> Commits:
        """Return what syncs and commits an elastic state, which ``known`` has done so far."""
        return Commits()


class StateStream(Protocol):
    """The messages of one state, which are read from the program's tensors one after the other.

    Attributes:
        large: a description of the state's large tensors.
        total: the bytes of all messages.
        done: those that have been read.
    """

    large: object
    total: int
    done: int

    @property
    def may_pause(self) -> bool:
        """Whether the program may change its state before the next message is read."""

    def read(self, size: int) -> bytes:
        """Return the next message, of about this size; after the last one, an empty one."""


class Serializer(Protocol):
    """Converts the program's state to messages, and loads it from them; one for each framework.

    Attributes:
        total: the bytes of the tensors of the state that ``load`` receives.
        done: those that have arrived.
    """

    total: int
    done: int

    def inventory(self) -> bytes:
        """Return hashes of this rank's large tensors, for ``stream`` on another rank."""

    def stream(self, facts: Mapping[str, Any], known: object, held: bytes = b"") -> StateStream:
        """Begin to convert this rank's state; all but its large tensors are read now.

        Args:
            facts: sent together with the state.
            known: the ``large`` of the stream that the receiver has got before, or None. If the
                state still has the same description, its large tensors are left out.
            held: the receiver's ``inventory``. Tensors that are equal there are left out too.
        """

    def load(self, message: bytes) -> dict[str, Any] | None:
        """Take a message; after a state's last one, load it and return the facts that it has."""

    def free(self) -> None:
        """Free the large tensors that ``load`` keeps for the next state."""


class ProgramState(NamedTuple):
    """What nodes that join need of an elastic state.

    Attributes:
        serializer: makes the one for its values.
        models: gives those that exchange weights.
        require_whole: raises an error if the state lacks something.
        save: keeps a copy of its values.
        changed: called at a commit if nodes have joined or are lost since the last commit. Its
            argument is whether nodes have joined, which is equal on all ranks.
    """

    serializer: Callable[[], Serializer]
    models: Callable[[], list[Any]]
    require_whole: Callable[[], None]
    save: Callable[[], None]
    changed: Callable[[bool], None]


class Commits:
    """Syncs and commits an elastic state as Horovod does; ``Joining`` also lets nodes join."""

    def sync(self, horovods: Callable[[], None]) -> None:
        """Give all ranks the same values."""
        horovods()

    def commit(self, horovods: Callable[[], None]) -> None:
        """Save the state, at a point of the program that all ranks have reached."""
        horovods()

    def join_at_next_commit(self) -> None:
        """On a new node: join a job that never calls ``sync``; it waits while the state travels."""
