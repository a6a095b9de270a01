"""A node that is a site: one MPI job on several hosts, started again on those that are left.

mpirun may take minutes to notice a lost host, or run on that host itself. So the launcher asks the
ranks who takes part, and ends a site that the others have given up. It asks the hosts through ssh
which of them can run the program and reach the job. A host that returns is taken in by starting
its site again, while another site trains and keeps the state.
"""

from __future__ import annotations

import math
import os
import shutil
import signal
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from gossip_hvd.anywhere.rendezvous.arrival import configured_tls
from gossip_hvd.anywhere.rendezvous.launching.attendant import MARK
from gossip_hvd.anywhere.rendezvous.launching.hosts import Host, for_another_host
from gossip_hvd.anywhere.rendezvous.launching.launch import (
    SSH_FAILED,
    Node,
    listed,
    say,
    settings_of,
)
from gossip_hvd.anywhere.rendezvous.launching.survey import reports
from gossip_hvd.anywhere.sockets.connect import WHO
from gossip_hvd.anywhere.sockets.server import Address, ask
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.threads import start_thread
from gossip_hvd.topology import sites
from gossip_hvd.transport.mpi.implementations import across_hosts

ASK = 1.0
"""Seconds between two questions to a site's ranks; also what a site gets to end by itself."""

SEARCH = 5.0
"""Seconds between two searches for missing hosts; a view must be as old before one is taken in."""

RECENT = 10.0
"""Seconds for which a site that has answered is taken to train, although its ssh has failed."""


@dataclass(frozen=True)
class Member:
    """One host of a site, and where each of its ranks listens."""

    host: Host
    addresses: tuple[Address, ...]


def grouped(
    declared: sites.Declared, hosts: Sequence[Host], ranks: Sequence[int], names: Sequence[str]
) -> list[list[int]]:
    """The positions in ``hosts`` of each site's hosts.

    Args:
        declared: the sites, by hosts as the command names them or as they call themselves.
        hosts: all of the launch.
        ranks: how many each has.
        names: what each calls itself.

    Raises:
        ConfigError: if a host is in no site or in two, or mpirun could not reach it.
    """
    of_rank = [i for i, count in enumerate(ranks) for _ in range(count)]
    known = [
        sites.Host(host.name, tuple(r for r, of in enumerate(of_rank) if of == i), (name.lower(),))
        for i, (host, name) in enumerate(zip(hosts, names, strict=True))
    ]
    found, unknown = sites.ranks_of(declared, known)
    groups = [list(dict.fromkeys(of_rank[rank] for rank in site)) for site in found]
    if sum(map(len, groups)) > len(hosts):
        raise ConfigError("launch: the sites divide a host's ranks; name each host in one site.")
    if any(len({hosts[i].options for i in group}) > 1 for group in groups):
        raise ConfigError(
            "launch: mpirun reaches all hosts of a site with the same options of ssh. Give their "
            "ports in ~/.ssh/config on every host."
        )
    if unknown:
        say(f"sites: this job has no host {sites.listed(unknown)}.")
    return groups


@dataclass
class Start:
    """What is known of one start of a site; times are those of the monotonic clock.

    Attributes:
        members: the hosts that take part in it.
        rank: the number of its first rank in the job; None until it has joined.
        view: the number of the newest view that it is known to be in.
        nodes: the first rank of each node of that view.
        view_since: when that view was first heard of.
        answered_at: when its first rank has last answered.
        given_up_at: when the others were first known to train without it.
        makes_room: whether the launcher has ended it, to take hosts in.
    """

    members: Sequence[Member]
    rank: int | None
    view: int = 0
    nodes: Sequence[int] = ()
    view_since: float = math.inf
    answered_at: float = -math.inf
    given_up_at: float = math.inf
    makes_room: bool = False


class Site(Node):
    """One site, whose first host runs mpirun. Its threads only ask; the launcher's thread acts.

    Args:
        number: its place among the sites.
        every: the hosts of all sites of this launch.
        program: the program and its arguments.
        job: the number of the job.
        running: where some ranks listen of a running job that is joined; empty for a new job.
        restarts: how often it may be started again after a loss.
        patience: seconds in which a host that works answers through ssh.
    """

    def __init__(
        self,
        number: int,
        every: Sequence[Sequence[Member]],
        program: Sequence[str],
        job: int,
        running: Sequence[Address],
        restarts: int,
        patience: float,
    ) -> None:
        members = self._members = every[number]
        super().__init__(number, members[0].host, program, {}, {}, restarts, _addresses(members))
        self._every, self._words, self._job, self._patience = every, program, job, patience
        others = [one.addresses[0] for site in every if site is not members for one in site]
        self._others, self._is_new_job = [*running, *others], not running
        self._training: Sequence[Address] = ()  # the first ranks of other nodes, as last heard
        self._tls = configured_tls()
        self._starts, self._start = 0, Start(members, None)
        self._found: Sequence[Member] = members
        self._search, self._searched_at = threading.Thread(), -math.inf

    def __str__(self) -> str:
        return f"site {self.number} on {_names(self._start.members)}"

    @property
    def missing(self) -> list[Host]:
        """Its hosts that had no part in its last start."""
        return [one.host for one in self._members if one not in self._start.members]

    def start(self) -> None:
        """Start one MPI job on the hosts that were found."""
        members, self._found = self._found, ()
        begins = self._is_new_job and not self._starts
        nodes = self._every if begins else [members]
        sizes = [len(_addresses(node)) for node in nodes]
        more = {"NODES": listed([a for node in nodes for a in _addresses(node)])}
        more["NODE_RANKS"] = ",".join(map(str, sizes))
        more |= {} if begins else {"JOIN": listed(self._elsewhere)}
        self._starts += 1
        variables = settings_of(self._job, self.number, **more) | {MARK: self._mark}
        self.host, self.command = members[0].host, self._words
        if len(_addresses(members)) > 1:
            self.command, of_mpirun = _mpirun(members, variables)
            self.command, variables = [*self.command, *self._words], variables | of_mpirun
        self.variables, self.again = variables, {} if begins else variables
        self._start = Start(members, sum(sizes[: self.number]) if begins else None)
        if self._starts > 1:
            without = f", without {_names(self.missing)}" * bool(self.missing)
            say(f"{self} starts again{without}.")
        super().start()
        start_thread("site", self._follow, self._start)

    @property
    def code(self) -> int | None:
        """See ``Node.code``; None also while its ranks answer, if only its ssh has failed."""
        code, start = super().code, self._start
        is_ended = start.makes_room or start.given_up_at < math.inf
        if code == SSH_FAILED and not is_ended and time.monotonic() - start.answered_at < RECENT:
            return None
        return 128 + signal.SIGTERM if code == 0 and start.makes_room else code

    @property
    def trains(self) -> bool:
        """Whether it is taken to train: it has run from the start, or has joined."""
        return super().trains or self._start.rank is not None

    def look(self, nodes: Sequence[Node]) -> None:
        """End it if the others have given it up, or if missing hosts can be taken in."""
        start, now = self._start, time.monotonic()
        if self.code is not None:
            return
        if now > start.given_up_at + 2 * ASK:
            self.program.process.kill()  # Its host is silent; the next search ends what is left.
        elif now > start.given_up_at + ASK:
            self.program.signal(signal.SIGKILL)
        elif self.missing and self._others_keep_the_state(nodes):
            back = self._searched([one for one in self._members if one not in start.members])
            if back:
                say(f"{self} ends, to start again with {_names(back)}.")
                start.makes_room, self.restarts = True, self.restarts + 1
                self._found, self._searched_at = (), -math.inf
                self.program.end()  # Not by force: the exit notifiers must confirm its end.

    def can_start(self) -> bool:
        """Whether some of its hosts have been found since it has ended; never waits."""
        if self.lost_at is not None and self._searched_at < self.lost_at:
            if self._search.is_alive():
                return False
            self._found, self._searched_at = (), -math.inf
        return bool(self._searched(self._members))

    def _others_keep_the_state(self, nodes: Sequence[Node]) -> bool:
        """Whether it has trained with other nodes for a while, none of which is about to end."""
        start, now = self._start, time.monotonic()
        with_it = [n for n in nodes if isinstance(n, Site) and n._start.rank in start.nodes]
        if any(site.code is not None or site._start.makes_room for site in with_it):
            return False
        is_settled = now > start.view_since + SEARCH and now < start.answered_at + 2 * ASK
        return is_settled and len(start.nodes) > 1

    @property
    def _mark(self) -> str:
        return f"{self._job}.{self.number}.{self._starts}"

    @property
    def _elsewhere(self) -> list[Address]:
        """Where ranks of other nodes may listen, the likeliest first."""
        return list(dict.fromkeys([*self._training, *self._others]))

    # Questions, in threads -------------------------------------------------------------------

    def _searched(self, wanted: Sequence[Member]) -> Sequence[Member]:
        """Those of these hosts that the last search has found; begins the next when it is due."""
        if self._search.is_alive():
            return ()
        if time.monotonic() > self._searched_at + SEARCH + self._patience * bool(self._found):
            self._found, self._searched_at = (), time.monotonic()
            self._search = start_thread("search", self._find, wanted)
            return ()
        return self._found

    def _find(self, wanted: Sequence[Member]) -> None:
        """Ask hosts whether they reach the job; those that do end what earlier starts have left."""
        task = {
            "programs": self._words[:1],
            "names": [],
            "reach": self._elsewhere,
            "clear": [self._mark.rpartition(".")[0], self._mark * (self.code is None)],
        }
        answers = reports([one.host for one in wanted], task, self._patience)
        self._found = [one for one in wanted if not answers[one.host].problem]

    def _follow(self, start: Start) -> None:
        """Ask its first rank who takes part, and other nodes if it does not say."""
        own = start.members[0].addresses[0]
        while start is self._start and start.given_up_at == math.inf and not self.is_over:
            time.sleep(ASK)
            for address in [own, *self._elsewhere]:
                found = ask(address, self._job, {"what": WHO}, 2 * ASK, self._tls)
                if found is not None and "rank" in found[0] and start is self._start:
                    self._hear(start, found[0], is_own=address == own)
                    break

    def _hear(self, start: Start, answer: Mapping[str, Any], is_own: bool) -> None:
        now, firsts = time.monotonic(), [node[0] for node in answer["nodes"]]
        places = {rank: (host, port) for rank, (host, port, *_), *_ in answer["places"]}
        self._training = [places[rank] for rank in firsts if places[rank] not in self.addresses]
        if is_own:
            if (answer["view"], firsts) != (start.view, start.nodes):
                start.view, start.nodes, start.view_since = answer["view"], firsts, now
            start.rank, start.answered_at = answer["rank"], now
        elif start.rank is not None and answer["view"] > start.view and start.rank not in firsts:
            start.given_up_at = now


def _addresses(members: Sequence[Member]) -> list[Address]:
    return [address for one in members for address in one.addresses]


def _names(some: Sequence[Member] | Sequence[Host]) -> str:
    return sites.listed([f"{one.host if isinstance(one, Member) else one}" for one in some])


def _mpirun(members: Sequence[Member], ours: Mapping[str, str]) -> tuple[list[str], dict[str, str]]:
    """The call of mpirun on the first of these hosts, and the variables that it needs."""
    first, ranks = members[0].host, len(_addresses(members))
    if len(members) == 1:
        return ["mpirun", "-np", f"{ranks}"], {}
    slots = [
        f"{one.host.user}@" * (one.host.user not in ("", first.user))
        + f"{one.addresses[0][0]}:{len(one.addresses)}"
        for one in members
    ]
    passed = {**for_another_host(os.environ, any(one.host.user for one in members)), **ours}
    # By its whole path, Open MPI finds its daemon on hosts whose login does not know it.
    command = [shutil.which("mpirun") or "mpirun", "-np", f"{ranks}", "--host", ",".join(slots)]
    return command, across_hosts(passed, [*first.options, "-o", "BatchMode=yes"])
