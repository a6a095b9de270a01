"""The running job on this rank: ``init`` starts it, ``shutdown`` ends it."""

from __future__ import annotations

import atexit
import logging
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from operator import attrgetter
from pathlib import Path
from typing import Any

from gossip_hvd import messages
from gossip_hvd.advice import name_of
from gossip_hvd.errors import ConfigError, ModelsDifferError, unknown
from gossip_hvd.failures.children import in_child, off_in_children, refuse_in_child
from gossip_hvd.failures.exits import RAISED, end_on_errors, end_with
from gossip_hvd.job.backend import backend
from gossip_hvd.job.context import Horovod, Session
from gossip_hvd.job.environment import refuse_other_launchers, start_mpi, warn_if_bound
from gossip_hvd.job.guard import end_if_uncaught
from gossip_hvd.job.horovod import start_horovod
from gossip_hvd.job.package_versions import imported_versions
from gossip_hvd.job.scope import require_possible_scope
from gossip_hvd.job.workers import hand_down, inherited, refuse_in_worker
from gossip_hvd.minimum_versions import require_supported
from gossip_hvd.observe.observation import Wanted
from gossip_hvd.output_streams import say_fatal
from gossip_hvd.settings import (
    LOSSES,
    given,
    is_under_run,
    on_node_loss_setting,
    refuse_unknown,
    setting,
)
from gossip_hvd.topology.sites import Sites, read
from gossip_hvd.transport.mpi.implementations import launcher_rank

NUMBERS: dict[str, Callable[[Session], int]] = {
    **{name: attrgetter(f"world.{name}") for name in ("rank", "local_rank", "cross_rank")},
    **{name: attrgetter(f"world.{name}") for name in ("size", "local_size", "cross_size")},
    "data_rank": lambda session: session.roster.data_shard[0],
    "data_size": lambda session: session.roster.data_shard[1],
    "is_main": lambda session: not (session.world.rank or session.roster.is_joining),
    "node": attrgetter("node"),
    "nodes": lambda session: len(session.cluster.nodes),
    "node_rank": lambda session: session.cluster.node_rank(session.world.rank),
    "node_size": lambda session: len(session.node_ranks),
}
"""A rank's place in the job."""

_session: Session | None = None


def current() -> Session:
    """The running session.

    Raises:
        ConfigError: if ``init`` has not been called.
    """
    if _session is None:
        refuse_in_worker()
        raise ConfigError(
            f"gossip_hvd has not been initialised: call {name_of('hvd.init')}() first."
        )
    return _session


def running() -> Session | None:
    """The running session; None before ``init``, and in a worker that has only its numbers."""
    return _session


def started(framework: str) -> Any:
    """What averages a framework's gradients inside the node; None if it has not been started."""
    return _session and _session.frameworks.get(framework)


def number(name: str) -> int:
    """One of ``NUMBERS``, on a rank or in one of its workers."""
    if _session is None and (numbers := inherited()):
        return numbers[name]
    return current().roster.numbers_on_return().get(name, NUMBERS[name](current()))


def is_initialized() -> bool:
    """Tell whether ``init`` has been called, and ``shutdown`` has not been called since.

    Returns:
        True while the job runs.

    Example:
        >>> hvd.is_initialized()
        True
    """
    return _session is not None or bool(inherited())


def init(
    framework: str,
    hvd: Horovod,
    comm: Any = None,
    process_sets: Any = None,
    *,
    horovod_scope: str | None = None,
    node_size: int | None = None,
    sites: Sites | None = None,
    on_node_loss: str | None = None,
    packages: Sequence[str] = (),
    facts: Mapping[str, object] | None = None,
    network: Callable[[], Any] | None = None,
) -> None:
    """Start MPI, find the nodes, and start a framework's Horovod; each adapter's ``init`` calls it.

    Args:
        framework: ``"torch"`` or ``"tensorflow"``; each has its own Horovod.
        hvd: the framework's Horovod module.
        comm: an mpi4py communicator or a list of world ranks; by default all ranks.
        process_sets: further process sets, or ``"dynamic"``. In scope ``"node"`` Horovod knows the
            ranks of one node only, and the adapter makes these sets.
        horovod_scope: see ``job/scope.py``; by default ``GOSSIP_HVD_SCOPE``, else ``"auto"``.
        node_size: ranks of a virtual node; by default ``GOSSIP_HVD_NODE_SIZE``, else nodes are
            physical machines.
        sites: the hosts or ranks of each site; by default ``GOSSIP_HVD_SITES``, else ``"auto"``.
        on_node_loss: ``"abort"`` or ``"continue"``; by default ``GOSSIP_HVD_ON_NODE_LOSS``, else
            ``"abort"``, except that machines that meet by address wait for a lost one.
        packages: further packages that must have the same minor release on all ranks.
        facts: settings of these packages that must be equal too, by their names in errors.
        network: connects the ranks of a job without MPI, and returns what replaces MPI's module.
            Then ``hvd`` replaces Horovod, and finds the ranks of the node by itself.

    Raises:
        ConfigError: if a setting cannot work, or differs between ranks.
    """
    global _session
    refuse_in_child()
    refuse_in_worker()
    require_supported("horovod", framework, *packages)
    arguments = {
        "comm": comm if not isinstance(comm, Sequence) else list(comm),
        "process_sets": process_sets,
        "horovod_scope": setting("SCOPE", horovod_scope),
        "node_size": setting("NODE_SIZE", node_size),
        "sites": setting("SITES", None if sites is None else read(sites)),
        "on_node_loss": on_node_loss_setting(on_node_loss),
    }
    require_possible_scope(arguments["horovod_scope"], arguments["on_node_loss"])
    divides = arguments["node_size"] or not isinstance(arguments["sites"], str)
    if setting("MEET") and divides:
        raise ConfigError(
            "with GOSSIP_HVD_MEET, the ranks that one command starts are one node: leave out "
            "node_size and sites."
        )
    if _session is None:
        if hvd.is_initialized():
            raise ConfigError(
                "Horovod is already initialised: replace `import horovod.… as hvd` by "
                "`import gossip_hvd.… as hvd` and call only its init()."
            )
        _session = _start(arguments, network)
        _route_messages(_session)
        backend().job_started(_session)
        hand_down(lambda: {name: number(name) for name in NUMBERS} if _session else {})
        if (folder := setting("OBSERVE")) is not None:
            _session.observe(Wanted(Path(folder)))
    elif arguments != _session.arguments:
        changed = [key for key in arguments if arguments[key] != _session.arguments[key]]
        raise ConfigError(
            f"init() was called before with another {changed[0]}: "
            f"{_session.arguments[changed[0]]!r}, now {arguments[changed[0]]!r}. "
            "Call shutdown() first, or init() only once."
        )
    _session.accepts_loss |= given("ON_NODE_LOSS", on_node_loss) or not given("MEET")
    new = [n for n in ("horovod", framework, *packages) if n not in _session.compared]
    if new:
        _session.collectives.require_equal({**(facts or {}), **imported_versions(new)})
        _session.compared.update(new)
    if framework not in _session.frameworks:
        if network:
            _session.frameworks[framework], _session.has_horovod = hvd, False
        else:
            start_horovod(_session, framework, hvd, process_sets)
        shut_down_first_at_exit()


def shut_down_first_at_exit() -> None:
    """Let ``shutdown`` run before the exit handlers that have been registered so far.

    Each call of Horovod's ``init``, also by the program, registers one that stops Horovod on all
    ranks. Ours must first wait for them.
    """
    atexit.unregister(_shutdown_at_exit)
    atexit.register(_shutdown_at_exit)


def on_terminate(callback: Callable[[], None]) -> None:
    """Call a function, such as one that saves a checkpoint, when the job is ended by SIGTERM.

    Batch systems send SIGTERM before they end a job. If any rank receives it, all ranks finish the
    same iteration of the training loop, call their functions, and exit with code 143. So a function
    may save a checkpoint together with the other ranks. An iteration is a pass of the innermost
    loop in which every optimizer steps, unless the program calls ``end_of_iteration``. The same
    happens after ``request_stop``, and after SIGHUP unless the program handles or ignores that.
    A ``tf.function`` that steps must be traced after this call.

    In a fault-tolerant job the functions run on all ranks too, but only the nodes that have
    received SIGTERM exit. The others train on.

    Call ``on_terminate`` in the main thread of every rank, after ``init`` and before the first
    step. The launcher must leave enough time: when mpirun itself is ended, it gives its ranks one
    second, or the seconds of ``--mca odls_base_sigkill_timeout``, in Open MPI 4.1, and no time in
    Open MPI 5: there, signal a rank. MPICH and ``launch`` wait for the ranks.

    Args:
        callback: a function without arguments. Several are called in the order in which they were
            given.

    Example:
        >>> hvd.on_terminate(lambda: print("save a checkpoint here"))
    """
    current().terminator.listen(callback)


def end_of_iteration() -> None:
    """Mark where the job may stop after SIGTERM; from the first call on it stops nowhere else.

    Most loops need no mark: see ``on_terminate``. One is needed where an iteration has an inner
    loop in which every optimizer steps, as in PPO, or adds up the gradients of several tapes. Call
    it on every rank, in Python and not inside ``tf.function``. It waits for no other rank.

    Raises:
        SystemExit: after SIGTERM, once the functions of ``on_terminate`` have run.

    Example:
        >>> hvd.end_of_iteration()
    """
    current().terminator.iteration_ended()


def shutdown() -> None:
    """End the job: finish all rounds, wait for all ranks, and stop Horovod.

    Python calls it at the end of the program, so most programs need not. A second call does
    nothing, nor does a call in a forked child process. It waits for as long as another rank is
    busy, unless ``GOSSIP_HVD_SHUTDOWN_TIMEOUT`` sets a limit.

    Raises:
        StallError: if another rank does not come in time.
        ModelsDifferError: if machines that meet by address have merged their replicas, and have
            given them different weights since, without a step. The job has ended then.

    Example:
        >>> hvd.shutdown()
        >>> hvd.is_initialized()
        False
    """
    global _session
    if in_child():
        return
    session, _session = _session, None
    if session is None:
        return
    atexit.unregister(_shutdown_at_exit)
    session.replicas.warn_if_never_merged()
    # Another rank may still evaluate or save for long, so the limit is longer here. The closers
    # come first: they run this rank's due rounds, for which other ranks may wait.
    with session.patient():
        session.meet_at_the_end()
        for hvd in session.frameworks.values():
            hvd.shutdown()
    session.watch.close()
    session.post.free()
    session.node_comm.Free()
    if session.machine_comm is not None:
        session.machine_comm.Free()
    session.world.free()
    session.disconnect()
    messages.leave_job()
    if session.error_at_the_end is not None:
        raise session.error_at_the_end


def _shutdown_at_exit() -> None:
    """Call ``shutdown``; an error in it ends the job, where Python would only print it."""
    end_if_uncaught()
    try:
        shutdown()
    except ModelsDifferError as error:
        if is_under_run():  # After a failure, ``run`` would train the program once more.
            say_fatal(f"gossip_hvd: {error}\n")
            return
        # No job is left to abort, and Python gives an exit handler no say in the exit code.
        say_fatal(f"gossip_hvd: {error}\n")
        logging.shutdown()
        with suppress(AttributeError, OSError, ValueError):
            sys.stdout.flush()
        os._exit(RAISED)
    except BaseException as error:
        end_with(error)


@off_in_children
def _stop_nothing_at_exit() -> None:
    """In a forked child: its end stops neither this library nor Horovod."""
    atexit.unregister(_shutdown_at_exit)
    for hvd in _session.frameworks.values() if _session is not None else ():
        basics = getattr(getattr(hvd, "mpi_ops", None), "_basics", None)
        if basics is not None:
            atexit.unregister(basics.shutdown)


def _start(arguments: dict[str, Any], network: Callable[[], Any] | None) -> Session:
    refuse_unknown()
    if level := setting("LOG"):
        messages.set_level(level)
    if arguments["on_node_loss"] not in LOSSES:
        raise unknown("on_node_loss", arguments["on_node_loss"], LOSSES)
    try:
        MPI = (network or start_mpi)()
    except KeyboardInterrupt:
        # Python raises it only after MPI has started. End this process without MPI_Finalize, which
        # would wait for ranks that wait for this one.
        end_on_errors(launcher_rank() or 0, lambda _, code: os._exit(code))
        raise
    comm = arguments["comm"]
    if comm is None:
        comm = MPI.COMM_WORLD
    elif isinstance(comm, list):
        comm = MPI.COMM_WORLD.Create_group(MPI.COMM_WORLD.Get_group().Incl(comm))
    refuse_other_launchers(MPI.COMM_WORLD.Get_size())
    warn_if_bound()
    return backend(arguments["on_node_loss"]).connect(MPI, comm, arguments)


def _route_messages(session: Session) -> None:
    """Tell ``messages`` this rank's place in the job, and how a warning reaches rank 0."""

    def send_to_rank_0(topic: str, text: str) -> None:
        if session.reports is not None:
            session.reports.send([0], -1, "warning", topic=topic, text=text)

    job = messages.Job(lambda: session.world.rank, lambda: session.reporting_rank, send_to_rank_0)
    messages.enter_job(job)
