"""Notices a program that calls Horovod itself, which in scope ``"node"`` knows one node only.

Such a call is refused, unless the user has asked for that scope; then it gets a warning.

Horovod has no hook for this, and a program may have bound its functions long before ``init``. So
this watches what they look up when they run: every collective reads ``global_process_set`` unless
it is given another set, and ``rank``, ``size`` and ``join`` call Horovod's compiled library. The
node has a process set of its own. Whoever passes it, as this library does, runs none of this code.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable
from contextlib import ExitStack
from types import FrameType
from typing import Any

from gossip_hvd import messages
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.context import Session

BETWEEN = ("torch", "tensorflow", "keras", "tf_keras", "contextlib", "gossip_hvd")
"""Packages whose frames may lie between those of Horovod and of the program."""


def node_set_of(hvd: Any) -> Any:
    """Horovod's set of all its ranks, as an object that says that just the node's are meant."""

    class NodeSet(hvd.ProcessSet):  # type: ignore[misc]
        def __eq__(self, other: object) -> bool:  # Adasum asks for the global set.
            return other is self or other is hvd.global_process_set

        def __hash__(self) -> int:
            return hash(hvd.global_process_set)

        def size(self) -> int:  # Horovod's own may ask the Horovod of another framework.
            return len(self.ranks)

    made = NodeSet(range(hvd.size()))
    made.process_set_id = 0
    return made


def watch_direct_calls(session: Session, framework: str, hvd: Any) -> None:
    """Until ``shutdown``, notice each function of this Horovod that the program calls."""
    watcher = session.closers.setdefault("direct calls", _Watcher(session, hvd.global_process_set))
    assert isinstance(watcher, _Watcher)
    numbers = ["rank", "size", "cross_rank", "cross_size"]
    if hvd.local_size() != session.world.local_size:
        numbers += ["local_rank", "local_size"]
    for name in numbers:
        watcher.wrap(hvd.mpi_ops._basics.MPI_LIB_CTYPES, f"horovod_{name}")
        if framework != "torch" and "cross" not in name:
            watcher.wrap(hvd.mpi_ops.MPI_LIB, f"horovod_{name}")
    if framework == "torch":
        watcher.wrap(hvd.mpi_ops.mpi_lib, "horovod_torch_join")
    else:
        watcher.wrap(hvd.mpi_ops.MPI_LIB, "horovod_join")


class _Watcher:
    """The hooks of one job; calling it removes them."""

    def __init__(self, session: Session, everyone: Any) -> None:
        self._session, self._everyone, self._undo = session, everyone, ExitStack()

    def __call__(self) -> None:
        self._undo.close()

    def wrap(self, library: Any, name: str) -> None:
        """Watch a function of Horovod's compiled library, and the global process set."""
        original = getattr(library, name)

        def watched(*args: Any, **kwargs: Any) -> Any:
            self._notice(sys._getframe(1), number=isinstance(library, ctypes.CDLL))
            return original(*args, **kwargs)

        vars(watched)["autograph_info__"] = None  # AutoGraph leaves it alone.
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
        """Refuse the call or warn of it, unless this library has made it."""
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
        problem = (
            f"{_place(program)} calls Horovod's own {name}, which sees only the "
            f"{len(session.node_ranks)} of {session.world.size} ranks that are in this node. Take "
            "it from gossip_hvd instead"
        )
        if session.may_use_host or session.emulated:
            problem += ", or call hvd.init(horovod_scope='world') if the code is not yours"
        if session.arguments["horovod_scope"] != "node":
            raise ConfigError(
                f"{problem}. If the node is meant, pass horovod_scope='node' to init."
            )
        messages.warn(
            f"direct call: {name}",
            f"{problem}. If the node is meant, pass process_set=hvd.node_process_set(), and use "
            "hvd.node_rank() and hvd.node_size().",
            where="rank_0",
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
