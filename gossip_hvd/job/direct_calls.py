"""Warns when a program calls Horovod itself, which in scope ``"node"`` knows one node only.

Horovod has no hook for this, and a program may have bound its functions long before ``init``. So
this watches what they look up when they run: every collective reads ``global_process_set`` unless
it is given another set, and ``rank``, ``size`` and ``join`` call Horovod's compiled library. The
node has a process set of its own. Whoever passes it, as this library does, runs none of this code.

While ``method="auto"`` lets Horovod span all ranks, such calls still get the node: its process set
in place of the global one, and its ranks' numbers, also as the roots of broadcasts.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from types import FrameType
from typing import Any, NamedTuple

from gossip_hvd import messages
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
    for name in ("rank", "size", "cross_rank", "cross_size", "local_rank", "local_size"):
        is_named = "local" not in name or hvd.local_size() != session.world.local_size
        number = _Number(getattr(hvd, name)(), is_named)
        watcher.wrap(framework, hvd.mpi_ops._basics.MPI_LIB_CTYPES, f"horovod_{name}", number)
        if framework != "torch" and "cross" not in name and is_named:
            watcher.wrap(framework, hvd.mpi_ops.MPI_LIB, f"horovod_{name}", number)
    library = hvd.mpi_ops.mpi_lib if framework == "torch" else hvd.mpi_ops.MPI_LIB
    prefix = "horovod_torch_" if framework == "torch" else "horovod_"
    watcher.wrap(framework, library, f"{prefix}join")
    if isinstance(span := session.host_spans.get(framework), RestartedHorovod):
        for name in dir(library):
            if name.startswith(f"{prefix}broadcast") and "fallback" not in name:
                watcher.translate_root(span, library, name)


class _Number(NamedTuple):
    """What ``rank``, ``size`` or the like gives in the node, and whether a warning names it."""

    of_node: int
    is_named: bool


class _Watcher:
    """The hooks of one job; calling it removes them."""

    def __init__(self, session: Session, everyone: Any) -> None:
        self._session, self._everyone, self._undo = session, everyone, ExitStack()

    def __call__(self) -> None:
        self._undo.close()

    def wrap(self, framework: str, library: Any, name: str, number: _Number | None = None) -> None:
        """Watch a function of Horovod's compiled library, and the global process set."""
        original = getattr(library, name)

        def watched(*args: Any, **kwargs: Any) -> Any:
            frame = sys._getframe(1)
            if number is None or number.is_named:
                self._notice(frame, number=isinstance(library, ctypes.CDLL))
            result = original(*args, **kwargs)
            if number is None or kwargs.get("process_set_id") or not self._wide(framework):
                return result
            # The gradient of TensorFlow's broadcast compares the rank with the translated root.
            inside = _direct_call(frame)[0]
            if inside and all(_name(one) != "_broadcast_grad" for one in inside):
                return 0 * result + number.of_node  # It may be a tensor.
            return result

        self._replace_function(library, name, watched)
        if "__getattribute__" not in vars(kind := type(self._everyone)):
            members = {"__getattribute__": self._reader()}
            self._replace(self._everyone, "__class__", type(kind.__name__, (kind,), members))

    def translate_root(self, span: RestartedHorovod, library: Any, name: str) -> None:
        """Let a compiled broadcast on the node's set take a rank of the node as its root."""
        original, ranks = getattr(library, name), self._session.node_ranks

        def in_horovod(root: int, number: int) -> int:
            if not span.spans_all_ranks or number != span.node_set.process_set_id:
                return root
            if not 0 <= root < len(ranks):
                raise ValueError(f"root_rank {root} is none of the {len(ranks)} ranks of the node.")
            return ranks[root]

        def broadcast(*args: Any, **kwargs: Any) -> Any:
            if kwargs:  # TensorFlow's
                root = in_horovod(kwargs.pop("root_rank"), kwargs["process_set_id"])
                return original(*args, root_rank=root, **kwargs)
            tensor, output, root, label, number = args
            return original(tensor, output, in_horovod(root, number), label, number)

        self._replace_function(library, name, broadcast)

    def _wide(self, framework: str) -> RestartedHorovod | None:
        """Return the span of a framework's Horovod, if that has been restarted with all ranks."""
        span = self._session.host_spans.get(framework)
        return span if isinstance(span, RestartedHorovod) and span.spans_all_ranks else None

    def _replace_function(self, library: Any, name: str, function: Any) -> None:
        function.autograph_info__ = None  # AutoGraph leaves it alone.
        self._replace(library, name, function)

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
                    inside = _direct_call(frame)[0]
                    if inside and (span := self._wide(_framework(inside[-1]))):
                        return getattr(span.node_set, name)
                elif name == "ranks":
                    return list(range(world.size))
                elif name != "process_set_id":
                    return lambda: True if name == "included" else getattr(world, name)
            return object.__getattribute__(everyone, name)

        return read

    def _notice(self, frame: FrameType, *, number: bool = False) -> None:
        """Warn, once for each function, unless this library has called it."""
        session = self._session
        inside, program = _direct_call(frame)
        if not inside:
            return
        if number and any(map(_knows_process_sets, inside)):
            return  # The set that it was given decides.
        if (framework := _framework(inside[-1])) and framework not in session.frameworks:
            return  # The program has started that Horovod itself, on all ranks.
        if (name := _name(inside[-1])) == "backward":
            return  # The forward pass has been named.
        for span in session.host_spans.values():
            if isinstance(span, RestartedHorovod):
                span.is_pinned = True  # A graph may keep the number of the global set.
        if session.world.rank:
            return
        messages.warn(
            f"direct call: {name}",
            f"{_place(program)} calls Horovod's own {name}, which sees only the "
            f"{len(session.node_ranks)} of {session.world.size} ranks that are in this "
            "node. Take it from gossip_hvd instead, or call hvd.init(horovod_scope='world') if the "
            "code is not yours. If the node is meant, pass process_set=hvd.node_process_set(), and "
            "use hvd.node_rank() and hvd.node_size().",
            once=True,
        )


def _module(frame: FrameType | None) -> str:
    return str(frame.f_globals.get("__name__", "")) if frame else ""


def _package(frame: FrameType | None) -> str:
    return _module(frame).partition(".")[0]


def _framework(frame: FrameType) -> str:
    """The framework to which a frame of Horovod belongs; empty if it serves all."""
    if (module := _module(frame)).startswith("horovod.common"):
        return ""
    return "torch" if module.startswith("horovod.torch") else "tensorflow"


def _direct_call(frame: FrameType | None) -> tuple[list[FrameType], FrameType | None]:
    """Horovod's frames, the outermost last, and the frame of the program that has led to them.

    The list is empty if this library has called Horovod.
    """
    inside = []
    while frame is not None and (package := _package(frame)) in ("horovod", *BETWEEN):
        if package == "horovod":
            inside.append(frame)
        frame = frame.f_back
    is_ours = bool(inside) and _package(inside[-1].f_back) == "gossip_hvd"
    return [] if is_ours else inside, frame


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
