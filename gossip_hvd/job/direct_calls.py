"""Warns when a program calls Horovod itself, which in scope ``"node"`` knows one node only.

Horovod has no hook for this, and a program may have bound its functions long before ``init``. So
this watches what they look up when they run: every collective reads ``global_process_set`` unless
it is given another set, and ``rank``, ``size`` and ``join`` call Horovod's compiled library. The
node has a process set of its own. Whoever passes it, as this library does, runs none of this code.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from types import FrameType
from typing import Any

from gossip_hvd import messages
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.context import Session
from gossip_hvd.job.host_span import RestartedHorovod

BETWEEN = ("torch", "tensorflow", "keras", "tf_keras", "contextlib", "gossip_hvd")
"""Packages whose frames may lie between those of Horovod and of the program."""


def node_set_of(hvd: Any, ranks: Sequence[int] = (), number: int = 0) -> Any:
    """Horovod's set of all its ranks, as an object that says that just these are meant.

    They are the node's, unless other ranks or the number of another set are given.
    """

    class NodeSet(hvd.ProcessSet):  # type: ignore[misc]
        listeners: tuple[Callable[[], None], ...] = ()  # are called when its number is read

        @property
        def process_set_id(self) -> int:
            for listener in self.listeners:
                listener()
            return self._number

        @process_set_id.setter
        def process_set_id(self, number: int) -> None:
            self._number = number

        def __eq__(self, other: object) -> bool:  # Adasum asks for the global set.
            return other is self or (other is hvd.global_process_set and not self._number)

        def __hash__(self) -> int:
            return hash(hvd.global_process_set)

        def size(self) -> int:  # Horovod's own may ask the Horovod of another framework.
            return len(self.ranks)

    made = NodeSet(ranks or range(hvd.size()))
    made.process_set_id = number
    return made


def watch_direct_calls(session: Session, framework: str, hvd: Any) -> None:
    """Until ``shutdown``, let rank 0 name each function of this Horovod that the program calls."""
    watcher = session.closers.setdefault("direct calls", _Watcher(session, hvd.global_process_set))
    assert isinstance(watcher, _Watcher)
    span, node_set = session.host_spans.get(framework), session.process_sets[framework]
    if isinstance(span, RestartedHorovod) and node_set is not None:
        node_set.listeners += (partial(_check_broadcast, span),)
    numbers = ["rank", "size", "cross_rank", "cross_size"]
    if hvd.local_size() != session.world.local_size:
        numbers += ["local_rank", "local_size"]
    for name in numbers:
        watcher.wrap(hvd.mpi_ops._basics.MPI_LIB_CTYPES, f"horovod_{name}", number=True)
    if framework == "torch":
        watcher.wrap(hvd.mpi_ops.mpi_lib, "horovod_torch_join")
    else:
        for name in ("join", *(n for n in numbers if "cross" not in n)):
            watcher.wrap(hvd.mpi_ops.MPI_LIB, f"horovod_{name}")


def _check_broadcast(span: RestartedHorovod) -> None:
    """Keep Horovod inside the node for a program that gives it roots as ranks of the node.

    Raises:
        ConfigError: if it spans all ranks already, so that such a root would be another rank.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code.co_name == "process_set_id":
        frame = frame.f_back
    if frame is None or "broadcast" not in frame.f_code.co_name:
        return
    inside, program = _callers(frame)
    if not inside or _package(inside[-1].f_back) == "gossip_hvd":
        return
    if span.is_wide:
        raise ConfigError(
            f"{_place(program)} calls Horovod's own {_name(inside[-1])} for the node, whose ranks "
            "Horovod numbers differently while method='auto' uses its all-reduce. Take it from "
            "gossip_hvd instead, with the root's hvd.rank()."
        )
    span.is_pinned = True


class _Watcher:
    """The hooks of one job; calling it removes them."""

    def __init__(self, session: Session, everyone: Any) -> None:
        self._session, self._everyone, self._undo = session, everyone, ExitStack()

    def __call__(self) -> None:
        self._undo.close()

    def wrap(self, library: Any, name: str, *, number: bool = False) -> None:
        """Watch a function of Horovod's compiled library, and the global process set."""
        original = getattr(library, name)

        def watched(*args: Any, **kwargs: Any) -> Any:
            self._notice(sys._getframe(1), number=number)
            return original(*args, **kwargs)

        watched.autograph_info__ = None  # type: ignore[attr-defined]  # AutoGraph leaves it alone.
        self._replace(library, name, watched)
        if "__getattribute__" not in vars(kind := type(self._everyone)):
            members = {"__getattribute__": self._reader()}
            self._replace(self._everyone, "__class__", type(kind.__name__, (kind,), members))

    def _replace(self, owner: Any, name: str, value: Any) -> None:
        self._undo.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, value)

    def _reader(self) -> Callable[[Any, str], Any]:
        """Reads attributes of the global set, which is also TensorFlow's ``hvd`` one."""

        def read(everyone: Any, name: str) -> Any:
            if name in ("process_set_id", "ranks", "size", "rank", "included"):
                frame, world = sys._getframe(1), self._session.world
                if _package(frame) == "horovod":
                    self._notice(frame)
                elif name == "ranks":
                    return list(range(world.size))
                elif name != "process_set_id":
                    return lambda: True if name == "included" else getattr(world, name)
            return object.__getattribute__(everyone, name)

        return read

    def _notice(self, frame: FrameType, *, number: bool = False) -> None:
        """Warn, once for each function, unless this library has called it."""
        session = self._session
        if session.world.rank:
            return
        inside, program = _callers(frame)
        if not inside or _package(inside[-1].f_back) == "gossip_hvd":
            return
        if number and any(map(_knows_process_sets, inside)):
            return  # The set that it was given decides.
        module = _module(inside[-1])
        if not module.startswith("horovod.common"):
            framework = "torch" if module.startswith("horovod.torch") else "tensorflow"
            if framework not in session.frameworks:
                return  # The program has started that Horovod itself, on all ranks.
        if (name := _name(inside[-1])) == "backward":
            return  # The forward pass has been named.
        spans = [one for one in session.host_spans.values() if isinstance(one, RestartedHorovod)]
        for span in spans:
            span.is_pinned = True  # The next such call should see the same ranks.
        is_wide = any(span.is_wide for span in spans)
        later = ", as soon as method='auto' leaves Horovod's all-reduce" if is_wide else ""
        messages.warn(
            f"direct call: {name}",
            f"{_place(program)} calls Horovod's own {name}, which sees only the "
            f"{len(session.node_ranks)} of {session.world.size} ranks that are in this "
            f"node{later}. Take "
            "it from gossip_hvd instead, or call hvd.init(horovod_scope='world') if the code is "
            "not yours. If the node is meant, pass process_set=hvd.node_process_set(), and use "
            "hvd.node_rank() and hvd.node_size().",
            once=True,
        )


def _module(frame: FrameType | None) -> str:
    return str(frame.f_globals.get("__name__", "")) if frame else ""


def _package(frame: FrameType | None) -> str:
    return _module(frame).partition(".")[0]


def _callers(frame: FrameType | None) -> tuple[list[FrameType], FrameType | None]:
    """Horovod's frames, the outermost last, and the frame of the program that has led to them."""
    inside = []
    while frame is not None and (package := _package(frame)) in ("horovod", *BETWEEN):
        if package == "horovod":
            inside.append(frame)
        frame = frame.f_back
    return inside, frame


def _knows_process_sets(frame: FrameType) -> bool:
    code = frame.f_code
    return any("process_set" in n for n in (_module(frame), *code.co_varnames, *code.co_names))


def _name(frame: FrameType) -> str:
    """What the program knows a frame of Horovod as: a function, or the class of a method."""
    function = frame.f_code.co_name.removeprefix("tf__")  # as AutoGraph renames it
    if function in frame.f_globals or _module(frame) == "horovod.common.basics":
        return function
    owner = frame.f_locals.get("self")
    if hasattr(owner, "register_local_source"):
        return "DistributedGradientTape"
    if hasattr(owner, "_allreduce_grads") or _module(frame) == "horovod.torch.optimizer":
        return "DistributedOptimizer"  # Its class bears the name of the optimizer that it wraps.
    return function if owner is None else type(owner).__name__


def _place(frame: FrameType | None) -> str:
    if frame is None:
        return "the program"
    file = frame.f_code.co_filename
    if "__autograph_generated_file" in file:
        return f"a tf.function in {frame.f_globals.get('__file__', _module(frame))}"
    return f"{file}:{frame.f_lineno}"
