"""Tells apart batch jobs that have the same meeting address and secret, as those of a sweep do.

A scheduler's job ID alone cannot do that, since two allocations may be meant to meet. So a job step
or an allocation is *exclusive* only if it has enough hosts for all ``GOSSIP_HVD_MACHINES``, and can
be a job by itself. Two of these never meet. A machine that cannot be a job by itself is taken
wherever there is a place for it, which a step has only once it is running. ``GOSSIP_HVD_JOB``
replaces these rules: the transport then connects the machines that have the same value.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, TypedDict

from gossip_hvd.failures.output import say
from gossip_hvd.settings import given, number_in, setting

IDENTITY = "identity"
"""The key of a machine's ``Identity`` in its application and in its requests."""

OTHER_JOB = "other job"
"""An answer with this key comes from another job, which the value names."""

SEPARATE_JOBS = (
    "Jobs that run at the same time need different ports. If these machines are meant to train "
    "together, set GOSSIP_HVD_JOB to the same name on all of them."
)


class Identity(TypedDict, total=False):
    """The batch job that has started a machine; it is empty outside a scheduler.

    Attributes:
        allocation: such as "Slurm job 12".
        step: such as "Slurm job 12.0", if srun has started the machine.
        exclusive: the smaller of the two that has hosts for all machines, if one has.
        is_full: whether the job is running, and can use no further machine.
    """

    allocation: str
    step: str
    exclusive: Literal["step", "allocation"] | None
    is_full: bool


def read_identity(own_hosts: int) -> Identity:
    """Return the identity of this node, whose ranks run on ``own_hosts`` hosts."""
    allocation, hosts = _allocation()
    if not allocation or given("JOB") or setting("MACHINES") == 1:
        return {}
    needed = own_hosts * setting("MACHINES")
    identity = Identity(allocation=allocation)
    if hosts >= needed:
        identity["exclusive"] = "allocation"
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
        say(
            f"gossip_hvd: {' and '.join(sorted(names))} train one model together. If they are "
            "separate experiments, give each its own port and GOSSIP_HVD_JOB.\n"
        )


def _excludes(one: Identity, other: Identity) -> bool:
    if one.get("exclusive") == "step":
        return other.get("step") != one["step"]
    # An allocation may leave hosts idle, and take machines of a smaller one or of none.
    if one.get("exclusive") == "allocation" and (one.get("is_full") or other.get("exclusive")):
        return other.get("allocation") not in (None, one["allocation"])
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
