"""Simulates several hosts on one machine, each with its own name, address and link.

    with Testbed(4, rate="200mbit") as hosts:
        hosts.run([*hosts.mpirun(2), "python", "train.py"], check=True)

    with Testbed(sites=Sites((3, 5), "200mbit", round_trip=20)) as hosts: ...

A host is a network namespace. Its link to a common bridge has a limited rate. With sites, the hosts
of a site have a bridge of their own, and share one uplink to the common one. A replacement of ssh
lets `mpirun -H` and `horovodrun -H` start ranks on all hosts. This needs root, iproute2, and a
kernel with network namespaces, veth, bridge and tbf; `refusal` returns what is missing. Latency and
packet loss also need a C compiler and /dev/net/tun (see cable.c).
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any

BIN = Path(__file__).resolve().parent / "bin"
LINK = "e0"
"""The name of the network interface on each host."""

QUEUE, BURST = 10_000_000, 256_000
"""Bytes. The queue is long, 0.4 s at 200 Mbit/s, so that packets wait and are not dropped."""

NAME, NETWORK = "gh", 1
"""The default prefix of the hosts' names, and the default third number of their addresses."""

CABLES = Path("/run/gossip-testbed")
"""Has a file for each link with latency, from which its cable reads delay and loss."""

FIRST_ADDRESS = 10
MAX_HOSTS = 200


class TestbedError(RuntimeError):
    """An operation on the hosts is not possible; the message gives the reason."""

    __test__ = False  # not a test, although its name begins with Test


@dataclass(frozen=True)
class Sites:
    """Groups of hosts, each behind one uplink.

    Attributes:
        sizes: the number of hosts of each site.
        rate: of each uplink in each direction, such as ``"200mbit"``; None for no limit.
        round_trip: milliseconds that two uplinks add to a round trip; None for none.
        interleaved: whether consecutive hosts belong to different sites.
    """

    sizes: tuple[int, ...]
    rate: str | None = None
    round_trip: float | None = None
    interleaved: bool = False

    def __post_init__(self) -> None:
        if len(self.sizes) < 2 or min(self.sizes) < 1 or (self.round_trip or 0) < 0:
            raise TestbedError(
                "expected two or more sites of at least one host, and a round trip of 0 ms or more."
            )

    @property
    def of_hosts(self) -> list[int]:
        """The site of each host."""
        places = [(site, nth) for site, size in enumerate(self.sizes) for nth in range(size)]
        if self.interleaved:
            places.sort(key=lambda place: place[1])
        return [site for site, _ in places]


def site_sizes(text: str) -> tuple[int, ...]:
    """Read ``3+5`` or ``3,5``; ``3x4`` is three sites of four hosts."""
    count, times, size = text.partition("x")
    return (int(size),) * int(count) if times else tuple(map(int, re.split("[+,]", text)))


def refusal() -> str | None:
    """Why this machine cannot simulate hosts, in one sentence; None if it can."""
    if os.geteuid() != 0:
        return "simulated hosts need root: run this as root, for example in a container."
    missing = [tool for tool in ("ip", "tc", "unshare") if shutil.which(tool) is None]
    if missing:
        return f"{missing[0]!r} is missing: install iproute2 and util-linux."
    probe = subprocess.run(
        ["unshare", "--net", "--uts", "--mount", "true"], capture_output=True, text=True
    )
    if probe.returncode:
        return f"this machine does not allow network namespaces ({probe.stderr.strip()})."
    return None


def exit_on_sigterm() -> None:
    """Let SIGTERM raise an exception, as SIGINT does, so that ``with`` removes the hosts."""

    def end(number: int, frame: object) -> None:
        sys.exit(128 + number)

    signal.signal(signal.SIGTERM, end)


class Testbed:
    """The hosts `gh0`, `gh1`, … and the bridge between them.

    Args:
        hosts: how many hosts `up` makes; None for those of ``sites``, or to use those that exist.
        rate: the rate of every link, such as ``"200mbit"``; None for no limit.
        name: prefix of the hosts' names; at most 8 letters.
        network: third number of the addresses 10.77.network.x.
        round_trip: milliseconds between any two hosts; None for the kernel's microseconds.
        loss: the part of the packets of each host that are lost; needs a ``round_trip``.
        congestion: TCP's congestion control, such as ``"bbr"``; None for the system's, or with
            sites for CUBIC, which most machines have.
        congestion_locked: whether programs may not choose another, as without root on most hosts.
        sites: None for a flat network.
        burst: the bytes that an idle link lets pass at once, whatever its rate.
        mtu: the bytes of the largest packet on a host's link.
    """

    __test__ = False

    def __init__(
        self,
        hosts: int | None = None,
        rate: str | None = None,
        *,
        name: str = NAME,
        network: int = NETWORK,
        round_trip: float | None = None,
        loss: float = 0.0,
        congestion: str | None = None,
        congestion_locked: bool = False,
        sites: Sites | None = None,
        burst: int = BURST,
        mtu: int = 1500,
    ) -> None:
        self._burst, self._mtu = burst, mtu
        if sites:
            if hosts not in (None, sum(sites.sizes)):
                raise TestbedError(f"{hosts} hosts, but the sites have {sum(sites.sizes)}.")
            hosts, congestion = sum(sites.sizes), congestion or "cubic"
        if congestion_locked and not congestion:
            raise TestbedError("name the congestion control that is to be locked, such as cubic.")
        self._sites, self._lock = sites, ["lock"] * congestion_locked
        if not 0 <= loss < 1 or (round_trip or 0) < 0 or (loss and round_trip is None):
            raise TestbedError("expected a round trip of 0 ms or more, and a loss from 0 to 1.")
        self._round_trip, self._loss, self._congestion = round_trip, loss, congestion
        if not re.fullmatch(r"[a-z]{1,8}", name) or name == "g":
            raise TestbedError(f"name={name!r}: expected 1 to 8 lower-case letters, and not 'g'.")
        if hosts is not None and not 1 <= hosts <= MAX_HOSTS:
            raise TestbedError(f"{hosts} hosts: expected 1 to {MAX_HOSTS}.")
        self._wanted, self._rate, self.name, self.network = hosts, rate, name, network

    # All hosts -------------------------------------------------------------------------------

    def up(self) -> Testbed:
        """Make the hosts. Earlier hosts are replaced; it is an error if a process runs there."""
        if reason := refusal():
            raise TestbedError(reason)
        busy = {host: pids for host in self.hosts if (pids := self.pids(host))}
        if busy:
            host, pids = next(iter(busy.items()))
            raise TestbedError(f"{host} is in use by process {pids[0]}: wait for it, or `down`.")
        self.down()
        count = self._wanted or 0
        _ip("netns", "add", self._switch)
        self._add_bridge("br0")
        bridges = self._add_sites(self._sites) if self._sites else ["br0"] * count
        names = [f"{self.name}{i}" for i in range(count)]
        table = "".join(f"{self.address(h)} {h}\n" for h in names)
        for host, bridge in zip(names, bridges, strict=True):
            etc = Path("/etc/netns") / host
            etc.mkdir(parents=True, exist_ok=True)
            (etc / "hosts").write_text(f"127.0.0.1 localhost\n{table}")
            self._add(host, bridge)
        return self

    def down(self) -> None:
        """End all processes on the hosts, and remove the hosts, if there are any."""
        for host in self.hosts:
            for pid in self.pids(host):
                _kill(pid)
        for space in [*self.hosts, self._switch]:
            if space in _spaces():
                _ip("netns", "del", space)
            shutil.rmtree(Path("/etc/netns") / space, ignore_errors=True)
            (CABLES / space).unlink(missing_ok=True)  # This ends its cable.
        for cable in CABLES.glob(f"{self.name}-site*"):
            cable.unlink()

    def __enter__(self) -> Testbed:
        return self.up()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.down()

    # Names and state -------------------------------------------------------------------------

    @property
    def hosts(self) -> list[str]:
        """The names of the existing hosts, in order."""
        found = [s for s in _spaces() if re.fullmatch(rf"{self.name}\d+", s)]
        return sorted(found, key=self._index)

    @property
    def sites(self) -> list[list[str]]:
        """The names of the hosts of each existing site; empty on a flat network."""
        hosts, links = self.hosts, self._switch_links()
        return [
            [host for host in hosts if links[self._port(host)]["master"] == f"site{site}"]
            for site in range(sum(name.startswith("site") for name in links))
        ]

    @property
    def declaration(self) -> str:
        """The value of GOSSIP_HVD_SITES for these hosts."""
        return ";".join(",".join(site) for site in self.sites) or "none"

    def uplink_bytes(self) -> list[tuple[int, int]]:
        """The bytes that have left and entered each site so far, by the counters of its uplink.

        They include acknowledgements, and one set of headers for each burst of up to 64 KiB.
        """
        links = self._switch_links()
        sent = {name: link["stats64"]["tx"]["bytes"] for name, link in links.items()}
        count = sum(name.startswith("site") for name in links)
        return [(sent[f"out{site}"], sent[f"in{site}"]) for site in range(count)]

    def slots(self, ranks: int) -> str:
        """The argument of `-H` for this number of ranks on every host."""
        return ",".join(f"{host}:{ranks}" for host in self.hosts)

    def address(self, host: str) -> str:
        """The IP address of a host."""
        return f"10.77.{self.network}.{FIRST_ADDRESS + self._index(host)}"

    @property
    def subnet(self) -> str:
        """The subnet of all hosts, for the options `…_if_include` of Open MPI."""
        return f"10.77.{self.network}.0/24"

    def pids(self, host: str) -> list[int]:
        """The processes that run on a host."""
        return [int(pid) for pid in _ip("netns", "pids", host).split()]

    def status(self) -> list[dict[str, Any]]:
        """Name, address, state and rate of the link, number of processes and site of each host."""
        rows = []
        sites = {host: {"site": n} for n, site in enumerate(self.sites) for host in site}
        for host in self.hosts:
            link = _ip("-n", host, "-o", "link", "show", LINK)
            shaped = re.search(r"\brate (\S+)", _tc(host, "qdisc", "show", "dev", LINK))
            rows.append(
                {
                    "host": host,
                    "address": self.address(host),
                    "link": "up" if "LOWER_UP" in link else "cut",
                    "rate": shaped[1] if shaped else None,
                    "processes": len(self.pids(host)),
                    **sites.get(host, {}),
                }
            )
        return rows

    # Commands and links ----------------------------------------------------------------------

    def environment(self) -> dict[str, str]:
        """The environment that a command on one host needs to start ranks on all others."""
        return {
            "PATH": f"{BIN}{os.pathsep}{os.environ.get('PATH', os.defpath)}",
            "OMPI_MCA_plm": "^isolated",  # Containers set it, and it keeps all ranks on one host.
            "OMPI_MCA_plm_rsh_agent": str(BIN / "ssh"),
            "OMPI_MCA_btl_tcp_if_include": self.subnet,
            "OMPI_MCA_oob_tcp_if_include": self.subnet,
            "OMPI_ALLOW_RUN_AS_ROOT": "1",
            "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
            # UCX, which MPICH uses and Open MPI may, sees that the hosts share a kernel: it would
            # send through shared memory, past the links.
            "UCX_TLS": "tcp,self",
            "FI_PROVIDER": "tcp",
            "OMPI_MCA_pml": "ob1",
            "GLOO_SOCKET_IFNAME": LINK,
        }

    def mpirun(self, ranks: int) -> list[str]:
        """The start of a command for so many ranks on every host, with Open MPI or MPICH.

        The ranks get all variables of mpirun, since our ssh keeps them.
        """
        where = ["-np", f"{len(self.hosts) * ranks}", "--host", self.slots(ranks)]
        return ["mpirun", *where, "--map-by", "slot", "--bind-to", "none"]

    def command(self, argv: Sequence[str], host: str | None = None) -> list[str]:
        """The command line that runs a command on a host; by default on the first."""
        return [str(BIN / "ssh"), self._require(host), shlex.join(argv)]

    def run(
        self,
        argv: Sequence[str],
        host: str | None = None,
        *,
        env: Mapping[str, str] | None = None,
        timeout: float | None = None,
        **options: Any,
    ) -> subprocess.CompletedProcess[Any]:
        """Run a command on a host with ``subprocess.run``.

        If it takes longer than ``timeout`` seconds, all processes on all hosts are ended.
        """
        environment = {**os.environ, **self.environment(), **(env or {})}
        if env and "PATH" in env:
            environment["PATH"] = f"{BIN}{os.pathsep}{env['PATH']}"
        try:
            return subprocess.run(
                self.command(argv, host), env=environment, timeout=timeout, **options
            )
        except subprocess.TimeoutExpired:
            for name in self.hosts:
                for pid in self.pids(name):
                    _kill(pid)
            raise

    def cut(self, host: str) -> None:
        """Switch off the link of a host."""
        _ip("-n", self._require(host), "link", "set", LINK, "down")

    def mend(self, host: str) -> None:
        """Switch on the link of a host again."""
        _ip("-n", self._require(host), "link", "set", LINK, "up")

    def rate(self, host: str, rate: str | None) -> None:
        """Set the rate of a host's link, in both directions; None for no limit."""
        self._require(host)
        _shape(host, LINK, rate, self._burst)
        _shape(self._switch, self._port(host), rate, self._burst)

    def cap_flows(self, host: str, rate: str | None) -> None:
        """Limit each TCP connection on which a host sends, as AWS does; None for no limit.

        The host's link must have a rate, and the kernel needs htb and u32. A connection is known by
        8 bits of its port above 32767; Open MPI listens below that. So two connections share their
        limit once in 256 times.
        """
        self._require(host)
        lines = [f"qdisc replace dev {LINK} parent 1:1 handle 3: bfifo limit {QUEUE}"]
        if rate:
            add = f"filter add dev {LINK} parent 2: protocol ip prio 1"
            lines += [
                f"qdisc replace dev {LINK} parent 1:1 handle 2: htb",
                f"{add} handle 9: u32 divisor 256",
                *(
                    f"{add} u32 match u16 0x8000 0x8000 at {at} link 9: hashkey mask {mask} at 20"
                    for at, mask in ((20, "0x01fe0000"), (22, "0x000001fe"))
                ),
            ]
            limit = f"rate {rate} burst {self._burst} cburst {self._burst} quantum 65536"
            for n in range(256):
                lines.append(f"class add dev {LINK} parent 2: classid 2:{n + 1:x} htb {limit}")
                lines.append(f"{add} u32 ht 9:{n:x}: match u32 0 0 flowid 2:{n + 1:x}")
        _said("tc", "-n", host, "-batch", "-", given="\n".join([*lines, ""]))

    def latency(self, host: str, milliseconds: float) -> None:
        """Set how much a host's link adds to every round trip; that of two hosts is their sum."""
        settings = CABLES / self._require(host)
        if not settings.exists():
            raise TestbedError(
                f"{host} has no latency to change: make the hosts with a round trip."
            )
        _set_cable(settings, milliseconds, float(settings.read_text().split()[1]))

    def uplink_rate(self, site: int, rate: str | None) -> None:
        """Set the rate of a site's uplink, in both directions; None for no limit."""
        for end in self._uplink(site):
            _shape(self._switch, end, rate, self._burst)

    def cut_uplink(self, site: int) -> None:
        """Switch off the uplink of a site; its hosts still reach each other."""
        _ip("-n", self._switch, "link", "set", self._uplink(site)[0], "down")

    def mend_uplink(self, site: int) -> None:
        """Switch on the uplink of a site again."""
        _ip("-n", self._switch, "link", "set", self._uplink(site)[0], "up")

    # Implementation --------------------------------------------------------------------------

    @property
    def _switch(self) -> str:
        return f"{self.name}-switch"

    def _index(self, host: str) -> int:
        return int(host.removeprefix(self.name))

    def _port(self, host: str) -> str:
        return f"p{self._index(host)}"

    def _require(self, host: str | None) -> str:
        hosts = self.hosts
        if not hosts:
            raise TestbedError(
                "there are no hosts: `python -m benchmarks.testbed up 4` makes four."
            )
        if host is not None and host not in hosts:
            raise TestbedError(f"there is no host {host!r}: the hosts are {', '.join(hosts)}.")
        return host or hosts[0]

    def _switch_links(self) -> dict[str, dict[str, Any]]:
        if self._switch not in _spaces():
            return {}
        found = json.loads(_ip("-n", self._switch, "-json", "-stats", "link", "show"))
        return {link["ifname"]: link for link in found}

    def _uplink(self, site: int) -> tuple[str, str]:
        """The devices that send out of a site, and into it."""
        if f"site{site}" not in self._switch_links():
            raise TestbedError(f"there is no site {site}: the hosts have {len(self.sites)} sites.")
        return f"out{site}", f"in{site}"

    def _add_bridge(self, name: str) -> None:
        _ip("-n", self._switch, "link", "add", name, "type", "bridge")
        _ip("-n", self._switch, "link", "set", name, "up")

    def _add_sites(self, sites: Sites) -> list[str]:
        """Make their bridges and uplinks; returns the bridge of each host."""
        for site in range(len(sites.sizes)):
            self._add_bridge(f"site{site}")
            out, into = self._uplink(site)
            if sites.round_trip:
                self._lay_cable(f"{self.name}-site{site}", out, into, sites.round_trip / 2, 0.0)
            else:
                _ip("-n", self._switch, "link", "add", out, "type", "veth", "peer", "name", into)
            for end, bridge in ((out, f"site{site}"), (into, "br0")):
                _ip("-n", self._switch, "link", "set", end, "master", bridge, "up")
            self.uplink_rate(site, sites.rate)
        return [f"site{site}" for site in sites.of_hosts]

    def _add(self, host: str, bridge: str) -> None:
        switch, port = self._switch, self._port(host)
        _ip("netns", "add", host)
        if self._round_trip is None:
            _ip(
                *("link", "add", LINK, "netns", host, "type", "veth"),
                *("peer", "name", port, "netns", switch),
            )
        else:
            self._lay_cable(host, LINK, port, self._round_trip / 2, self._loss)
            _ip("-n", switch, "link", "set", LINK, "netns", host)
        _ip("-n", host, "addr", "add", f"{self.address(host)}/24", "dev", LINK)
        for space, link in ((host, "lo"), (host, LINK), (switch, port)):
            _ip("-n", space, "link", "set", link, "up")
        _ip("-n", host, "link", "set", LINK, "mtu", f"{self._mtu}")
        _ip("-n", switch, "link", "set", port, "mtu", f"{self._mtu}", "master", bridge)
        if self._rate:
            _shape(host, LINK, self._rate, self._burst)
            _shape(switch, port, self._rate, self._burst)
        if self._congestion:
            route = "route", "change", self.subnet, "dev", LINK
            _ip("-n", host, *route, "congctl", *self._lock, self._congestion)

    def _lay_cable(self, name: str, near: str, far: str, milliseconds: float, loss: float) -> None:
        CABLES.mkdir(exist_ok=True)
        _set_cable(CABLES / name, milliseconds, loss)
        with tempfile.TemporaryDirectory() as folder:
            program, source = f"{folder}/cable", Path(__file__).with_name("cable.c")
            _said("cc", "-O2", "-fno-strict-aliasing", "-o", program, f"{source}")
            _ip("netns", "exec", self._switch, program, near, far, f"{CABLES / name}")
        for end in (near, far):
            _ip("-n", self._switch, "link", "set", end, "txqueuelen", "20000")


def _set_cable(settings: Path, milliseconds: float, loss: float) -> None:
    """Each direction has half of the delay; the cable never reads half a file."""
    written = settings.with_suffix(".new")
    written.write_text(f"{milliseconds / 2e3} {loss}\n")
    written.replace(settings)


def _shape(space: str, link: str, rate: str | None, burst: int) -> None:
    if rate is None:
        if "tbf" in _tc(space, "qdisc", "show", "dev", link):
            _tc(space, "qdisc", "del", "dev", link, "root")
        return
    _tc(
        *(space, "qdisc", "replace", "dev", link, "root", "handle", "1:", "tbf", "rate", rate),
        *("burst", str(burst), "limit", str(QUEUE)),
    )


def _spaces() -> list[str]:
    return [line.split()[0] for line in _ip("netns", "list").splitlines() if line.strip()]


def _ip(*words: str) -> str:
    return _said("ip", *words)


def _tc(space: str, *words: str) -> str:
    return _said("tc", "-n", space, *words)


def _said(*words: str, given: str | None = None) -> str:
    try:
        return subprocess.run(words, input=given, capture_output=True, text=True, check=True).stdout
    except FileNotFoundError:
        raise TestbedError(f"{words[0]!r} is missing: install iproute2 and gcc.") from None
    except subprocess.CalledProcessError as error:
        raise TestbedError(f"`{shlex.join(words)}` failed: {error.stderr.strip()}") from None


def _kill(pid: int) -> None:
    try:
        os.kill(pid, signal.SIGKILL)
    except ProcessLookupError:
        return
