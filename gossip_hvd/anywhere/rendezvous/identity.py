"""Tells apart batch jobs that have the same meeting address and secret, as those of a sweep do.

A scheduler's job ID alone cannot do that, since two allocations may be meant to meet. So a job step
or an allocation is *exclusive* only if it has enough hosts for all ``GOSSIP_HVD_MACHINES``, and can
be a job by itself. A machine that cannot be a job by itself is taken wherever there is a place for
it, which a step has only once it is running. Two exclusive steps never meet. Two exclusive
allocations may leave hosts idle, so they meet once it is evident that neither starts all machines;
see ``Admission``. ``GOSSIP_HVD_JOB`` replaces these rules: the transport then connects the machines
that have the same value.
"""

from __future__ import annotations

import os
import secrets
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, TypedDict

from gossip_hvd import messages
from gossip_hvd.settings import given, number_in, setting

IDENTITY = "identity"
"""The key of a machine's ``Identity`` in its application and in its requests."""

OTHER_JOB = "other job"
"""An answer with this key comes from another job, which the value names."""

SEPARATE_JOBS = (
    "Jobs that run at the same time need different ports. If these machines are meant to train "
    "together, set GOSSIP_HVD_JOB to the same name on all of them."
)

GRACE_PERIOD = 120.0
"""Seconds in which an allocation must start all its machines, or else may meet another one."""

EXPIRY = 15.0
"""Seconds without a call after which a node no longer counts as waiting."""


class Identity(TypedDict, total=False):
    """The batch job that has started a machine; it is empty outside a scheduler.

    Attributes:
        allocation: such as "Slurm job 12".
        step: such as "Slurm job 12.0", if srun has started the machine.
        exclusive: the smaller of the two that has hosts for all machines, if one has.
        is_full: whether the job is running, and can use no further machine.
        machine: a random number, by which the machines of an exclusive allocation are counted.
        partners: the allocations whose machines have started the running job.
    """

    allocation: str
    step: str
    exclusive: Literal["step", "allocation"] | None
    is_full: bool
    machine: int
    partners: list[str]


def read_identity(own_hosts: int) -> Identity:
    """Return the identity of this node, whose ranks run on ``own_hosts`` hosts."""
    allocation, hosts = _allocation()
    if not allocation or given("JOB") or setting("MACHINES") == 1:
        return {}
    needed = own_hosts * setting("MACHINES")
    identity = Identity(allocation=allocation)
    if hosts >= needed:
        identity["exclusive"] = "allocation"
        identity["machine"] = secrets.randbits(61)
    is_shell = "SLURM_PTY_PORT" in os.environ
    if (step := os.environ.get("SLURM_STEP_ID")) and not is_shell:
        identity["step"] = f"{allocation}.{step}"
        if number_in("SLURM_STEP_NUM_NODES") >= needed:
            identity["exclusive"] = "step"
    return identity


def reject_other_job(ours: Identity, request: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the answer to a request that comes from another job; None if it may be of this one."""
    theirs = request.get(IDENTITY)
    if theirs is None or not (_excludes(ours, theirs) or _excludes(theirs, ours)):
        return None
    return {OTHER_JOB: ours.get("step") or ours.get("allocation") or "no batch job"}


class Admission:
    """Decides at one node's port which callers belong to its job.

    In a sweep every allocation starts all machines of its own job. So another exclusive allocation
    is admitted only if, for a whole grace period, this job has had a vacant place, and too few
    machines of that allocation have called to be a job by themselves.

    Args:
        clock: returns seconds.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._last_calls: dict[str, dict[int | None, float]] = {}  # by allocation and machine
        self._incomplete_since: dict[str, float] = {}
        self._admitted: set[str] = set()

    def reject(self, ours: Identity, request: Mapping[str, Any]) -> dict[str, Any] | None:
        """Return the answer to a request of another job; None if it may be of this one."""
        rejection = reject_other_job(ours, request)
        if rejection is None:
            return None
        theirs = request[IDENTITY]
        if not ours.get("exclusive") == theirs.get("exclusive") == "allocation":
            return rejection
        is_full = bool(ours.get("is_full") or theirs.get("is_full"))
        with self._lock:
            if self._seconds_incomplete(theirs, is_full=is_full) >= grace_period():
                self._admitted.add(theirs["allocation"])
            if theirs["allocation"] in self._admitted and not is_full:
                return None
        if not is_full:
            rejection[OTHER_JOB] += (
                f"; the two train one model if neither has all its machines in {grace_period():.0f}"
                " s, unless each has a GOSSIP_HVD_JOB of its own"
            )
        return rejection

    def _seconds_incomplete(self, theirs: Identity, *, is_full: bool) -> float:
        """Note a call; return for how long the same few machines have waited for a vacant place."""
        now = self._clock()
        allocation = theirs["allocation"]
        earlier = self._last_calls.get(allocation, {})
        calls = {machine: at for machine, at in earlier.items() if at > now - EXPIRY}
        is_new = theirs.get("machine") not in calls
        calls[theirs.get("machine")] = now
        self._last_calls[allocation] = calls
        if is_new or is_full or len(calls) >= setting("MACHINES"):
            self._incomplete_since[allocation] = now
        return now - self._incomplete_since[allocation]


def grace_period() -> float:
    """Return ``GRACE_PERIOD``, or less if a machine would give up before it has passed."""
    return float(min(GRACE_PERIOD, setting("MEET_TIMEOUT") / 2))


def with_partners(identity: Identity, roster: Sequence[Identity]) -> Identity:
    """Return the identity in a new job of these machines, to which each of them may return."""
    started = identity.copy()
    if started:
        started["partners"] = sorted({one["allocation"] for one in roster if one})
    return started


def while_running(identity: Identity, *, has_place: bool) -> Identity:
    """Return the identity of a running job; it has a place if it has lost a machine or can grow."""
    running = identity.copy()
    if running.get("exclusive") and has_place:
        running["exclusive"] = "allocation"
    elif running:
        running["is_full"] = not has_place
    return running


def report_mixed_jobs(identities: Sequence[Identity]) -> None:
    """Say so if batch jobs train with other machines, since nothing proves that they should."""
    names = {one["allocation"] for one in identities if one}
    if any(one.get("exclusive") for one in identities) and not all(identities):
        names.add("a machine outside it")
    if len(names) > 1:
        messages.show(
            f"{' and '.join(sorted(names))} train one model together. If they are separate "
            "experiments, give each its own port and GOSSIP_HVD_JOB."
        )


def _excludes(one: Identity, other: Identity) -> bool:
    if one.get("exclusive") == "step":
        return other.get("step") != one["step"]
    # An allocation may leave hosts idle, and take machines of a smaller one or of none.
    if one.get("exclusive") == "allocation" and (one.get("is_full") or other.get("exclusive")):
        are_partners = one["allocation"] in other.get("partners", ())
        own = None, one["allocation"], *one.get("partners", ())
        return not are_partners and other.get("allocation") not in own
    return False


def _allocation() -> tuple[str, int]:
    """Return the name of this process's batch job and its number of hosts; 0 if that is unknown."""
    environ = os.environ
    if job := environ.get("SLURM_JOB_ID"):
        return f"Slurm job {job}", number_in("SLURM_JOB_NUM_NODES")
    if job := environ.get("LSB_JOBID"):
        hosts = environ.get("LSB_MCPU_HOSTS", "").split()[::2]  # Names alternate with slots.
        return f"LSF job {job}[{number_in('LSB_JOBINDEX')}]", len(hosts)
    if job := environ.get("PBS_JOBID"):
        try:
            hosts = Path(environ.get("PBS_NODEFILE", "")).read_text(errors="replace").split()
        except OSError:
            hosts = []
        return f"PBS job {job}", len(set(hosts)) or number_in("PBS_NUM_NODES")
    return "", 0
