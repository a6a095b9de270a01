"""Simulates hosts behind firewalls and NAT, as machines in different places are.

    with Internet("mapped") as net:
        subprocess.run(net.command("a", ["python", "train.py"]))

Each host and each router is a network namespace, and no route leads out of them. A router in the
middle drops what is sent to private addresses. This needs nftables besides what `Testbed` needs.
"""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.testbed import _ip, _kill, _spaces

PORT = 29500
"""The port at which jobs listen by default in these networks."""


@dataclass(frozen=True)
class Access:
    """How a host is connected.

    Attributes:
        private: the first three numbers of its address behind NAT; empty for a public host.
        forwarded: the public port that its router forwards to ``PORT``, as for a container.
        firewall: whether it drops inbound connections to other ports than ``PORT``.
    """

    private: str = ""
    forwarded: int | None = None
    firewall: bool = False


SHAPES = {
    "open": {"a": Access(), "b": Access()},
    "firewall": {"a": Access(firewall=True), "b": Access(firewall=True)},
    "nat": {"a": Access(), "b": Access("192.168.1")},
    "mapped": {"a": Access("172.17.0", 40001), "b": Access("172.17.0", 40002)},
    "three": {"a": Access(), "b": Access("192.168.1"), "c": Access("192.168.2")},
}

ONLY_REPLIES = "policy drop; iif lo accept; ct state established,related accept;"


class Internet:
    """The hosts of one of ``SHAPES``, while it is used in a ``with``.

    Args:
        shape: a key of ``SHAPES``.
        name: the prefix of the namespaces.
    """

    def __init__(self, shape: str, name: str = "gnat") -> None:
        self.hosts, self._name = SHAPES[shape], name

    def public(self, host: str) -> str:
        """Return the address that other hosts see, from a range reserved for documentation."""
        return f"203.0.113.{4 * [*self.hosts].index(host) + 2}"

    def command(self, host: str, argv: Sequence[str]) -> list[str]:
        """Return the command line that runs a command on a host, or on the router ``core``."""
        script = 'hostname "$1"; mount --bind "$0/$1" /etc/hosts; shift; exec "$@"'
        private = ["unshare", "--uts", "--mount", "sh", "-ec", script, f"{self._folder}", host]
        return ["ip", "netns", "exec", self._space(host), *private, *argv]

    @contextmanager
    def outage(self) -> Iterator[None]:
        """Within it, the router in the middle silently drops all packets."""
        sysctl = "netns", "exec", self._space("core"), "sysctl", "-qw"
        _ip(*sysctl, "net.ipv4.ip_forward=0")
        try:
            yield
        finally:
            _ip(*sysctl, "net.ipv4.ip_forward=1")

    def __enter__(self) -> Internet:
        self._remove()
        self._folder = Path(tempfile.mkdtemp(prefix=f"{self._name}-"))
        self._add("core", routes=True)
        _ip("-n", self._space("core"), "route", "add", "blackhole", "default")
        for host, access in self.hosts.items():
            self._add(host)
            prefix, _, last = self.public(host).rpartition(".")
            uplink = f"{prefix}.{int(last) - 1}/30", f"{self.public(host)}/30"
            if access.private:
                self._add(router := f"{host}-router", routes=True)
                self._connect("core", router, *uplink)
                self._connect(router, host, f"{access.private}.1/24", f"{access.private}.2/24")
                self._translate(router, access)
            else:
                self._connect("core", host, *uplink)
            if access.firewall:
                self._filter(host, f"tcp dport {PORT} accept;")
        return self

    def __exit__(self, *_: object) -> None:
        self._remove()
        shutil.rmtree(self._folder)

    def _space(self, host: str) -> str:
        return f"{self._name}-{host}"

    def _remove(self) -> None:
        for space in _spaces():
            if space.startswith(self._space("")):
                for pid in _ip("netns", "pids", space).split():
                    _kill(int(pid))
                _ip("netns", "del", space)

    def _add(self, host: str, routes: bool = False) -> None:
        _ip("netns", "add", self._space(host))
        _ip("-n", self._space(host), "link", "set", "lo", "up")
        if routes:
            _ip("netns", "exec", self._space(host), "sysctl", "-qw", "net.ipv4.ip_forward=1")
        # A host's own name is a loopback address, as on Debian and Ubuntu.
        others = "".join(f"{self.public(one)} {one}\n" for one in self.hosts if one != host)
        (self._folder / host).write_text(f"127.0.0.1 localhost\n127.0.1.1 {host}\n{others}")

    def _connect(self, upper: str, lower: str, gateway: str, address: str) -> None:
        above, below, device = self._space(upper), self._space(lower), f"to-{lower}"
        _ip(
            "-n",
            above,
            "link",
            "add",
            device,
            "type",
            "veth",
            "peer",
            "name",
            "up0",
            "netns",
            below,
        )
        for space, link, own in ((above, device, gateway), (below, "up0", address)):
            _ip("-n", space, "addr", "add", own, "dev", link)
            _ip("-n", space, "link", "set", link, "up")
        _ip("-n", below, "route", "add", "default", "via", gateway.partition("/")[0])

    def _translate(self, router: str, access: Access) -> None:
        """Only calls from outside are forwarded, so a host cannot reach its own public port."""
        forward = f"iifname up0 tcp dport {access.forwarded} dnat to {access.private}.2:{PORT};"
        self._filter(router, "")
        self._nft(
            router,
            "table ip nat {\n"
            "chain inbound { type nat hook prerouting priority -100; "
            f"{forward if access.forwarded else ''} }}\n"
            "chain outbound { type nat hook postrouting priority 100; oifname up0 masquerade; }\n}",
        )

    def _filter(self, host: str, allowed: str) -> None:
        chain = f"type filter hook input priority 0; {ONLY_REPLIES} {allowed}"
        self._nft(host, f"table inet filter {{\nchain input {{ {chain} }}\n}}")

    def _nft(self, host: str, rules: str) -> None:
        command = ["ip", "netns", "exec", self._space(host), "nft", "-f", "-"]
        subprocess.run(command, input=f"{rules}\n", text=True, check=True)
