"""Notices a job that sends over TCP although its machine has an active InfiniBand or RoCE port."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from gossip_hvd.transport import interfaces

DEVICES = Path("/sys/class/infiniband")
"""Where Linux lists the RDMA devices of all kinds."""


def active_devices() -> list[Path]:
    """The folders of this machine's RDMA devices that have an active port."""
    found = set()
    for state in DEVICES.glob("*/ports/*/state"):
        with suppress(OSError):
            if state.read_text().split()[-1:] == ["ACTIVE"]:
                found.add(state.parents[2])
    return sorted(found)


def unused_rdma_warning(connections: Sequence[tuple[str, str]], *, over_mpi: bool) -> str:
    """Say that the job leaves an RDMA device unused, and what to do; empty if it does not.

    Args:
        connections: this end's and the other end's address of each TCP connection that the job has
            opened inside the cluster.
        over_mpi: whether MPI carries the weights. This library's sockets cannot use RDMA, so the
            best for them is TCP on the device's own network interface.
    """
    if not (devices := active_devices()):
        return ""
    own = {name: f"{address}" for name, address in interfaces.addresses().items()}
    used = {here for here, peer in connections if _is_other_host(here, peer, [*own.values()])}
    fast = sorted(path.name for device in devices for path in device.glob("device/net/*"))
    if not used or (not over_mpi and used & {own.get(name) for name in fast}):
        return ""
    example = next((f", such as {name}" for name in fast if name in own), "")
    remedy = (
        "Start the job by `mpirun --mca pml ucx`; horovodrun always chooses TCP"
        if over_mpi
        else f"Without MPI it stays TCP, but may use that device's network interface{example}"
    )
    return (
        f"weights travel between machines over TCP, although the RDMA device {devices[0].name} is "
        f'active. {remedy}. See docs/reference/clusters.md, "InfiniBand".'
    )


def _is_other_host(here: str, peer: str, own: Sequence[str]) -> bool:
    address = ip_address(peer.removeprefix("::ffff:"))
    return peer != here and f"{address}" not in own and not address.is_loopback
