"""The settings that this library gives Open MPI before it starts; a user's own settings win.

MPICH is only told to yield. Socket buffers are left to the kernel's autotuning: the exchange
limits the bytes in flight itself.
"""

from __future__ import annotations

import os
import re
import resource
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import product
from pathlib import Path
from typing import NamedTuple

from gossip_hvd import messages
from gossip_hvd.transport import interfaces
from gossip_hvd.transport.mpi.implementations import MPICH_YIELDS

PREFIX = "OMPI_MCA_"

DEFAULTS = {
    # No PUT: its control messages queue behind bulk data of the other direction.
    "btl_tcp_flags": "9",
    # Without PUT a large message travels in fragments. In those of 128 KiB, Open MPI's default, a
    # large all-gather at 10 Gbit/s takes 1.5 times as long as with PUT.
    "btl_tcp_max_send_size": f"{1 << 20}",
    # Waiting ranks yield their core, since several ranks often share one.
    "mpi_yield_when_idle": "1",
}

CONNECTIONS = 9
"""TCP connections between two ranks. One carries about 3 MB in a round trip with Linux's default
buffers, so these fill 1 Gbit/s at 200 ms. Their number is odd, since Open MPI moves on by two with
every message. Two ranks use only one if the job began below 2 ms of round trip or started MPI
before ``init``, and for large all-reduces; but see ``AMAZON``."""

AMAZON, STRIPES = "0x1d0f", 5
"""The PCI vendor of AWS's network cards, which limit each TCP flow to 5 Gbit/s, and the connections
that share a large message there. NCCL, too, opens more sockets for this vendor."""

SOCKETS = 256
"""Connections of one rank to all others on one interface, at most. Open MPI opens as many on every
interface. Both ends must have the same number, so it cannot depend on what a host has."""

SPARE_FILES = 768
"""For all else that a rank opens; a process may often have only 1,024 files."""

FILE_VARIABLES = (
    "mca_base_param_files",
    "mca_param_files",
    "mca_base_param_file_prefix",
    "mca_base_envar_file_prefix",
)
"""The settings that name further files of settings, among them those of ``-am`` and ``-tune``."""

SETTING = re.compile(
    r"^\s*(?:--?mca\s+(\S+)\s+(\S+)|(\w[^\s=]*)[ \t]*=[ \t]*(.*?))\s*$", re.MULTILINE
)

OURS = "gossip_hvd"


class Setting(NamedTuple):
    """A value, and who has chosen it: ``OURS``, ``"environment"`` or the path of a file."""

    value: str
    source: str


def settings(environ: Mapping[str, str] = os.environ) -> dict[str, Setting]:
    """By variable, the settings that this library would make, or what the user has set for them."""
    return _settings(environ, _given(environ))


def connections(environ: Mapping[str, str] = os.environ) -> int:
    """How many TCP connections Open MPI may open between two ranks, over all interfaces."""
    given = _given(environ)
    links = _effective_links(environ, given)
    return links * len(_interfaces(given)) if links > 1 else 1


def used_interfaces() -> list[str]:
    """The network interfaces of this host that Open MPI may use."""
    return _interfaces(_given(os.environ))


@contextmanager
def applied() -> Iterator[None]:
    """Start MPI within this."""
    given = _given(os.environ)
    ours = {n: one.value for n, one in _settings(os.environ, given).items() if one.source == OURS}
    # A job that this process starts later would not open its connections safely; see ``paths``.
    name, links = f"{PREFIX}btl_tcp_links", _effective_links(os.environ, given)
    temporary = _use_of_links(links, given, striped=name not in ours) if links > 1 else {}
    temporary |= _use_of_epoll(os.environ, given)
    if name in ours:
        temporary[name] = ours.pop(name)
    if links > 1:
        _allow_files(os.environ, links, _interfaces(given))
    os.environ.update(ours | temporary)
    for name, value in MPICH_YIELDS.items():
        os.environ.setdefault(name, value)
    try:
        yield
    finally:
        for name in temporary:
            del os.environ[name]


def _settings(environ: Mapping[str, str], given: Mapping[str, Setting]) -> dict[str, Setting]:
    wanted = dict(DEFAULTS)
    if (links := _links(environ)) > 1:
        wanted["btl_tcp_links"] = f"{links}"
    return {PREFIX + name: given.get(name, Setting(value, OURS)) for name, value in wanted.items()}


def _links(environ: Mapping[str, str]) -> int:
    """Connections for each interface, by what the launcher says of the job; equal on all ranks."""
    if not _spans_hosts(environ):
        return 1
    size = _size(environ)
    return next(n for n in range(CONNECTIONS, 0, -2) if n == 1 or n * size <= SOCKETS)


def _spans_hosts(environ: Mapping[str, str]) -> bool:
    return 1 < _size(environ) != _number(environ, "OMPI_COMM_WORLD_LOCAL_SIZE")


def _use_of_epoll(environ: Mapping[str, str], given: Mapping[str, Setting]) -> dict[str, str]:
    """Let Open MPI use epoll, since its default, poll, looks at all connections in every call.

    A later ``mpirun`` must not inherit this, since it watches terminals and files too.
    """
    is_chosen = any(name.endswith("event_include") for name in given)
    wanted = _spans_hosts(environ) and not is_chosen
    return {f"{PREFIX}opal_event_include": "epoll,poll"} if wanted else {}


def _size(environ: Mapping[str, str]) -> int:
    return _number(environ, "OMPI_COMM_WORLD_SIZE") or _number(environ, "SLURM_STEP_NUM_TASKS")


def _allow_files(environ: Mapping[str, str], links: int, used: Sequence[str]) -> None:
    """Raise the soft limit of open files, so that the connections leave the program enough."""
    peers = _size(environ) - max(1, _number(environ, "OMPI_COMM_WORLD_LOCAL_SIZE"))
    sockets = links * len(used) * peers
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if not 0 <= soft < sockets + SPARE_FILES:
        return
    allowed = soft + sockets if hard < 0 else min(soft + sockets, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    if sockets > allowed * 3 // 4 and not _number(environ, "OMPI_COMM_WORLD_LOCAL_RANK"):
        messages.warn(
            "open files",
            f"Over TCP, Open MPI opens up to {sockets} connections: {links} to each of {peers} "
            f"ranks on each of the interfaces {', '.join(used)}. A rank may open only {allowed} "
            "files. Raise `ulimit -n`, or give mpirun `--mca btl_tcp_if_include` with one "
            "interface, or `--mca btl_tcp_links 1`.",
        )


def _effective_links(environ: Mapping[str, str], given: Mapping[str, Setting]) -> int:
    links = given.get("btl_tcp_links")
    return int(links.value) if links and links.value.isdecimal() else _links(environ)


def _use_of_links(links: int, given: Mapping[str, Setting], *, striped: bool) -> dict[str, str]:
    """Let eager messages take all connections in turn, and large messages only the first.

    Open MPI would do the opposite. Our data travel in eager messages only on links with latency. On
    other links one connection is faster, by a tenth at 1 Gbit/s, unless they limit each flow.
    A user who has asked for the connections keeps large messages ``striped`` over them.
    """
    every = list(
        product(dict.fromkeys([*interfaces.addresses(), *_interfaces(given)]), range(links))
    )
    wanted = {f"btl_tcp_latency_{name}:{i}": 100 for name, i in every}
    if not striped:
        for name, i in every:
            stripes = STRIPES if _read_interface(name, "device/vendor") == AMAZON else 1
            wanted[f"btl_tcp_bandwidth_{name}:{i}"] = _weight(name) if i < stripes else 1
        wanted |= {"pml_ob1_max_send_per_range": len(every), "btl_tcp_rndv_eager_limit": 256}
    return {
        PREFIX + name: f"{value}"
        for name, value in wanted.items()
        if not any(map(name.startswith, given.keys() - {"pml", "btl"}))
    }


def _weight(interface: str) -> int:
    """Proportional to the interface's speed, and so large that a weight of 1 gets no byte."""
    megabits = int(_read_interface(interface, "speed") or 0)
    return 10_000 * min(max(megabits, 1_000), 400_000)


def _read_interface(interface: str, name: str) -> str:
    """What Linux says of a network interface; empty if it does not know."""
    with suppress(OSError):
        return Path("/sys/class/net", interface, name).read_text().strip()
    return ""


def _interfaces(given: Mapping[str, Setting]) -> list[str]:
    """The network interfaces on which Open MPI opens connections."""
    include = given.get("btl_tcp_if_include", Setting("", OURS))
    exclude = given.get("btl_tcp_if_exclude", Setting(interfaces.EXCLUDED, OURS))
    return interfaces.used(interfaces.addresses(), include.value, exclude.value) or ["lo"]


def _number(environ: Mapping[str, str], name: str) -> int:
    text = environ.get(name, "").strip()
    return int(text) if text.isdecimal() else 0


def _given(environ: Mapping[str, str]) -> dict[str, Setting]:
    """All that the user or the administrator has set; the environment beats the usual files."""
    exported = {
        name.removeprefix(PREFIX): Setting(value, "environment")
        for name, value in environ.items()
        if name.startswith(PREFIX)
    }
    overrides = [folder / "openmpi-mca-params-override.conf" for folder in _folders(environ)]
    return _read(list(_files(environ))) | exported | _read(overrides)


def _read(paths: Sequence[Path]) -> dict[str, Setting]:
    """The first file that has a setting counts, and in it the last line."""
    found: dict[str, Setting] = {}
    for path in reversed(paths):
        with suppress(OSError):
            for match in SETTING.finditer(path.read_text(errors="replace")):
                found[match[1] or match[3]] = Setting(match[2] or match[4], f"{path}")
    return found


def _files(environ: Mapping[str, str]) -> Iterator[Path]:
    """The files from which Open MPI reads settings, the strongest first."""
    for name in FILE_VARIABLES:
        yield from map(Path, filter(None, re.split("[:,]", environ.get(PREFIX + name, ""))))
    if home := environ.get("HOME"):
        yield Path(home, ".openmpi", "mca-params.conf")
    yield from (folder / "openmpi-mca-params.conf" for folder in _folders(environ))


def _folders(environ: Mapping[str, str]) -> list[Path]:
    """Where the administrator's settings may be."""
    if folder := environ.get("OPAL_SYSCONFDIR"):
        return [Path(folder)]
    launcher = shutil.which("mpirun", path=environ.get("PATH"))
    installed = Path(launcher).resolve().parents[1] if launcher else sys.prefix
    prefix = Path(environ.get("OPAL_PREFIX") or installed)
    # Distributions install under /usr, and keep their settings under /etc.
    packaged = prefix == Path("/usr") or prefix.parent == Path("/usr/lib64")
    return [prefix / "etc", *(Path("/etc").glob("openmpi*") if packaged else ())]
