"""World-wide operations matched by name that survive lost ranks.

Every rank sends its request and its values to all others. Each rank then computes the result
itself, from the values of all ranks of the view, in the order of the ranks. So there is no
coordinator that could be lost.

An operation must have the same result on all remaining ranks: with the values of a lost rank on all
of them, or without on all of them. So a rank delivers a result only when all ranks of the view are
*ready*, which means that each has received the values of all. If a rank is lost, each rank tells
the others in the next view which operations it has already delivered. All ranks then deliver these
from the same values. All other operations start again among the ranks of the new view.

When a rank is out of data and has called ``join``, operations go on without its values, as in other
jobs, and it repeats the steps of the others.

Cost: each of n ranks sends its values n − 1 times, and an operation takes two messages one after
the other. This suits what training scripts do: metrics, settings, the weights at the start. A large
broadcast or allgather goes to each other node once, whose first rank relays it. In a reduction
between sites, only the sum of each site leaves it, in the same way. A node is lost as a whole, so
this sum is valid in every view.

In other jobs rank 0 coordinates ``join`` (``collectives/joining``). Here any rank may be lost, so
ranks that are out of data hear of steps from all others:

    rank r                                      each other rank
    "I am out of data, after step 40"   →
                                        ←       its latest steps, then every further step
    repeats step 41 as soon as all ranks that still have data have answered

So whoever completes a step together with r knows that r only repeats it. If a rank is lost, the
others tell each other all steps that they know. So all ranks end with equally many steps.
"""

from __future__ import annotations

import itertools
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from dataclasses import dataclass, field
from operator import attrgetter
from struct import Struct

import numpy as np

from gossip_hvd.anywhere.elastic.results import results_of, sum_of_site, values_of_joined
from gossip_hvd.anywhere.elastic.service import Membership
from gossip_hvd.anywhere.elastic.view import View
from gossip_hvd.anywhere.sockets.links import SocketPost
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.collectives.encoding import decode_requests, encode
from gossip_hvd.collectives.inline import is_small, packed
from gossip_hvd.collectives.joining import Joined, JoinedRanks, StepCounter, StepReport
from gossip_hvd.collectives.named import Handle, NamedOperations
from gossip_hvd.collectives.request import REDUCTIONS, Request, Response, agreed
from gossip_hvd.errors import NodeLostError, OperationError
from gossip_hvd.failures.sigterm import Terminator

HEADER = Struct("<4q")
"""The kind of the message, two numbers whose meaning depends on it, and the length of a request."""

REQUEST, READY, ENTERED, STEPS, RELAYED, SUM = range(6)
"""Kinds: a request with its values; a rank is ready; a rank has entered a new view; its steps; a
request that goes through the first rank of a node, whose second number is its origin; the sum of a
site, which goes the same way."""

RELAYED_FROM = 1 << 16
"""Bytes from which a rank's values cross the network to another node only once."""

REMEMBERED = 1024
"""A rank remembers this number of operations that it has delivered."""

STOP = "terminator: "
"""Begins the names of the terminator's counters."""

Key = tuple[int, str]
"""The members of an operation, and its name."""

JOIN: Key = (0, "join")
"""The operation that is complete when all ranks are out of data."""


def counterparts_at(index: int) -> int:
    """The number of the process set of the ranks with this position in their machines.

    It exists without being added, and unlike added ones it loses ranks as the job does.
    """
    return -1 - index


class LastingOperations(NamedOperations):
    """Named operations on which all remaining ranks agree.

    Args:
        post: sends messages to the other ranks.
        membership: this rank's.
        has_sites: whether the nodes are sites.

    Attributes:
        program_view: the view that the program sees, for example in ``hvd.size()``. It changes only
            while the program waits in a call, so the number of ranks always fits to the last sum.
        listeners: functions that are called with each new ``program_view``.
        numbers: by kind, how many operations without a name there were; equal on all ranks at the
            same point of the program.
        terminator: its counters travel to a new node with those of the operations.
        machines: returns the ranks of each machine of a view.
        fix_nodes: called on all ranks when a process set is added, which needs all its ranks.
    """

    def __init__(self, post: SocketPost, membership: Membership, has_sites: bool = False) -> None:
        self._post, self._membership, self._has_sites = post, membership, has_sites
        self._me = post.rank
        self.listeners: list[Callable[[View], None]] = []
        self._view = self.program_view = self._newest = membership.view
        self._keeps_ranks = False
        self.terminator: Terminator | None = None
        self.fix_nodes: Callable[[str], None] = lambda what: None
        self.machines: Callable[[View], Sequence[tuple[int, ...]]] = attrgetter("nodes")
        self._process_sets: dict[int, tuple[int, ...]] = {}
        self._set_numbers = itertools.count(1)
        self._joining = JoinedRanks()  # only this rank joins there
        super().__init__(*self._numbering(), StepCounter())
        self._views = {self._view.number: self._view}
        self._entering: set[int] = set()
        self._lost: frozenset[int] = frozenset()
        self._early: list[tuple[int, bytes]] = []
        self._serials = itertools.count(1)
        self.numbers: defaultdict[str, int] = defaultdict(int)
        self._contributions = Contributions()
        self._pending: dict[Key, Submitted] = {}
        self._delivered: deque[tuple[int, dict[int, int]]] = deque(maxlen=REMEMBERED)
        self._state_lock = threading.RLock()

    def _numbering(self) -> tuple[int, dict[int, tuple[int, ...]]]:
        """This rank and the process sets, if the remaining ranks are counted from 0."""
        order = self.program_view.order
        return order.index(self._me), {0: tuple(range(len(order))), **self._process_sets}

    @property
    def pending(self) -> bool:
        """Whether this rank waits for an operation."""
        return bool(self._pending)

    def has_pending(self, name: str) -> bool:
        """Whether this rank has submitted an operation of this name, and has no result yet."""
        with self._state_lock:
            return any(key[1] == name for key in self._pending)

    def missing_from(self, request: Request) -> list[int]:
        """The ranks whose requests a pending operation lacks, except those that are out of data."""
        with self._state_lock:
            key = request.members, request.name
            if key not in self._pending or key == JOIN:
                return []
            return sorted(self._contributions.missing(key, self._ranks_of(key, self._view)))

    def _ranks_of(self, key: Key, view: View) -> tuple[int, ...]:
        """The ranks of a view that an operation's process set has, in order."""
        if not key[0]:
            return view.order
        if key[0] < 0:
            return tuple(ranks[-1 - key[0]] for ranks in self.machines(view))
        order = self.program_view.order  # It no longer changes.
        return tuple(order[rank] for rank in self._process_sets.get(key[0], ()))

    def _submit(
        self, request: Request, inputs: Sequence[Array], outputs: list[Array], awaited: bool
    ) -> Handle:
        kind, name = request.kind, request.name
        with self._state_lock:
            if self._membership.failure:
                raise NodeLostError(self._membership.failure)
            if request.members > 0 and request.members not in self.sets:
                raise OperationError(
                    f"process set {request.members} does not exist or has been removed."
                )
            self._enter_newest_view()  # The program may already see it.
            ranks = self.program_view.order
            if kind == "broadcast":
                if not 0 <= request.root < len(ranks):
                    raise OperationError(
                        f"broadcast {name!r} from rank {request.root}: there are {len(ranks)} "
                        "ranks, counted from 0."
                    )
                request = request._replace(root=ranks[request.root])
            key = request.members, name
            if key in self._pending:
                raise OperationError(
                    f"an operation with the name {name!r} is still running: use another name."
                )
            # The wait has no timeout while long messages arrive.
            handle = Handle(request, self._me, tuple, self._help, self._membership.moved)
            now = self._membership.clock()
            pending = Submitted(next(self._serials), handle, outputs, now)
            self._pending[key] = pending
            only_receives = kind == "broadcast" and request.root != self._me
            values = b"" if only_receives else b"".join(array.tobytes() for array in inputs)
            text = encode([packed(request, inputs, self._me)])
            if request.members:
                header = HEADER.pack(REQUEST, pending.serial, 0, len(text))
                self._send(self._ranks_of(key, self._view), header + text + values)
            else:
                pending.relayed = kind in ("broadcast", "allgather") and len(values) >= RELAYED_FROM
                self._send_request(pending.serial, text, values, stay=self._by_sites(request))
            self._add(self._me, key, Contribution(pending.serial, request, values))
            self._continue(key)
        return handle

    def next_name(self, kind: str, members: int = 0) -> str:
        """See ``NamedOperations.next_name``."""
        kind = f"{kind}.set{members}" if members else kind  # Other ranks do not count these.
        self.numbers[kind] += 1
        return f"{kind}.noname.{self.numbers['join']}.{self.numbers[kind]}"

    @property
    def counters(self) -> dict[str, int]:
        """How many operations and steps there were, for a node that joins."""
        stops = self.terminator.counters if self.terminator else {}
        counters = {**self.numbers, "steps": self._steps.count}
        return counters | {f"{STOP}{name}": count for name, count in stops.items()}

    def take_over(self, counters: Mapping[str, int]) -> None:
        """On a node that joins: continue with the counters of the others."""
        self.numbers = defaultdict(int, counters)
        names = [name for name in counters if name.startswith(STOP)]
        stops = {name.removeprefix(STOP): self.numbers.pop(name) for name in names}
        if self.terminator:
            self.terminator.take_over(stops)
        self._steps.count, self._steps.phase = self.numbers.pop("steps"), self.numbers["join"]
        self._joining.phase = self._steps.phase

    def shadowed(self, step: int, ranks: Iterable[int]) -> bool:
        """See ``NamedOperations.shadowed``."""
        return super().shadowed(step, (self.program_view.order[rank] for rank in ranks))

    def _begin_to_join(self) -> Handle:
        with self._state_lock:
            last = self._joining.join(self._me, self._steps.count).last
            values = np.array([last, self._membership.halt.commits])
            return self.submit("join", "join", [values], [values.shape])

    def show(self, view: View) -> None:
        """Let the program see the ranks of this view; call it only while the program waits."""
        with self._state_lock:
            self._newest = max(self._newest, view, key=lambda one: one.number)
            if self._newest is not self.program_view and not self._keeps_ranks:
                self.program_view = self._newest
                self.rank, self.sets = self._numbering()
                for listener in self.listeners:
                    listener(self.program_view)

    @contextmanager
    def steady(self) -> Iterator[None]:
        """Inside this context the program sees the same ranks, also if one of them is lost.

        So several broadcasts that belong together have the same root, or fail.
        """
        self._keeps_ranks = True
        try:
            yield
        finally:
            self._keeps_ranks = False
            self.show(self._newest)

    def poll(self) -> None:
        """Handle messages that have arrived, and deliver operations that are complete."""
        with self._state_lock:
            if failure := self._membership.failure:
                while self._pending:
                    key, pending = self._pending.popitem()
                    pending.handle.fail(NodeLostError(failure))
                    if key == JOIN:
                        self._steps.to_follow.put(None)
                return
            if self._pending:
                self._membership.waited(min(one.since for one in self._pending.values()))
            self._enter_newest_view()
            while (message := self._post.receive()) is not None:
                self._receive(*message)

    def _help(self, handle: Handle) -> None:
        """Poll often for a short time; called by a thread that waits for this operation."""
        for _ in range(200):
            self.poll()
            if handle.done:
                return
            threading.Event().wait(1e-4)

    # Messages --------------------------------------------------------------------------------

    def _send(self, ranks: Iterable[int], message: bytes) -> None:
        for rank in ranks:
            if rank != self._me:
                self._post.send(rank, message)

    @property
    def _own_node(self) -> tuple[int, ...]:
        return next((node for node in self._view.nodes if self._me in node), ())

    @property
    def _relays(self) -> list[int]:
        return [node[0] for node in self._view.nodes if self._me not in node]

    def _send_request(self, serial: int, text: bytes, values: bytes, *, stay: bool) -> None:
        """To all ranks; while one is being relayed, later ones take the same way and keep order.

        If the values ``stay``, only the ranks of this node get them.
        """
        kind, far = REQUEST, sorted(self._view.ranks.difference(self._own_node))
        if any(one.relayed for one in self._pending.values()):
            kind, far = RELAYED, self._relays
        header = HEADER.pack(kind, serial, self._me, len(text))
        self._send(far, header + text + (b"" if stay else values))
        self._send(self._own_node, HEADER.pack(REQUEST, serial, 0, len(text)) + text + values)

    def _origin(self, sender: int, message: bytes) -> int:
        """Whose message this is; passes it on if this rank relays it."""
        kind, _, origin, _ = HEADER.unpack_from(message)
        if kind not in (RELAYED, SUM):
            return sender
        if sender == origin and sender not in self._own_node:
            self._send(self._own_node, message)
        return int(origin)

    def _receive(self, sender: int, message: bytes) -> None:
        if (sender := self._origin(sender, message)) in self._lost:
            return  # Others may not have received it.
        kind, first, second, length = HEADER.unpack_from(message)
        rest = message[HEADER.size :]
        if kind in (REQUEST, RELAYED):
            (request,) = decode_requests(sender, rest[:length])
            assert isinstance(request, Request)
            key = request.members, request.name
            without_values = request._replace(values=b"")
            self._add(sender, key, Contribution(first, without_values, rest[length:]))
            self._continue(key)
        elif kind == SUM:
            self._contributions.sums[sender, first] = rest
            self._continue_all()
        elif kind == STEPS:
            self._has_stepped(sender, rest)
        elif kind == READY:
            for key, pending in list(self._pending.items()):
                if pending.serial == first:
                    pending.ready[second].add(sender)
                    self._continue(key)
        elif first > self._view.number:
            self._early.append((sender, message))
        elif first == self._view.number:
            self._has_entered(sender, np.frombuffer(rest, np.int64).reshape(-1, 2).tolist())

    def _add(self, sender: int, key: Key, contribution: Contribution) -> None:
        if self._contributions.add(sender, key, contribution) and key == JOIN:
            self._has_joined(sender, contribution)

    # Results ---------------------------------------------------------------------------------

    def _continue_all(self) -> None:
        for key in list(self._pending):
            self._continue(key)

    def _continue(self, key: Key) -> None:
        """If all values are there, tell the others; if all ranks are ready, deliver the result."""
        pending, view = self._pending.get(key), self._view
        if pending is None or self._entering:
            return
        members = self._contributions.members(key, self._ranks_of(key, view))
        ready = pending.ready[view.number]
        by_sites = self._by_sites(pending.handle.request)
        if by_sites:
            self._send_sum(key, pending)
        if not members or (by_sites and self._lacks_sums(key, members)):
            return
        if self._me not in ready:
            ready.add(self._me)
            for rank in members - {self._me}:
                serial = self._contributions.first(key, rank).serial
                self._post.send(rank, HEADER.pack(READY, serial, view.number, 0))
        if ready >= members:
            self._deliver(key, view)

    def _by_sites(self, request: Request) -> bool:
        reduces = request.kind in REDUCTIONS and not request.members
        return self._has_sites and reduces and not is_small(request)

    def _send_sum(self, key: Key, pending: Submitted) -> None:
        """The lowest rank of a site that takes part sums, once it has the values of the site."""
        known, site = self._contributions, self._own_node
        members = sorted(known.members(key, site))
        if members[:1] != [self._me] or (self._me, pending.serial) in known.sums:
            return
        terms = {rank: known.first(key, rank) for rank in members}
        if not agreed({rank: one.request for rank, one in terms.items()}, site).error:
            total = sum_of_site(pending.handle.request, [one.values for one in terms.values()])
            known.sums[self._me, pending.serial] = total
            self._send(
                [*self._relays, *site], HEADER.pack(SUM, pending.serial, self._me, 0) + total
            )

    def _lacks_sums(self, key: Key, members: frozenset[int]) -> bool:
        """Whether a site's sum is still to come; none is needed if the requests do not match."""
        known = self._contributions
        terms = {rank: known.first(key, rank) for rank in members}
        lowest = {min(some) for site in self._view.nodes if (some := members.intersection(site))}
        if all((rank, terms[rank].serial) in known.sums for rank in lowest):
            return False
        return not agreed({r: one.request for r, one in terms.items()}, self._view.order).error

    def _deliver(self, key: Key, view: View) -> None:
        """Compute the result from the values of the ranks of a view, and give it to the caller."""
        if key == JOIN:
            # If all ranks have joined, they also have all values of earlier operations.
            for earlier in [one for one in self._pending if one != JOIN]:
                self._deliver(earlier, view)
        ranks = self._ranks_of(key, view)
        pending, taken = self._pending.pop(key), self._contributions.take(key, ranks)
        self._delivered.append((view.number, {r: one.serial for r, one in taken.items()}))
        self.show(view)
        found = (self._contributions.sums.pop((r, one.serial), None) for r, one in taken.items())
        sums = [one for one in found if one is not None]
        if key == JOIN:
            self._all_have_joined(pending.handle, taken)
            return
        # All ranks judge the same requests, so all fail or none does.
        requests = {rank: one.request for rank, one in taken.items()}
        if pending.handle.request.kind in ("add_process_set", "remove_process_set"):
            renumbered = {ranks.index(rank): request for rank, request in requests.items()}
            self._change_process_sets(pending.handle, agreed(renumbered, range(len(ranks))))
            return
        response = agreed(requests, ranks)
        roots = {request.root for request in requests.values()} - view.ranks
        if pending.handle.request.kind == "broadcast" and roots:
            text = f"broadcast {key[1]!r}: its root, rank {min(roots)}, is lost."
            response = response._replace(error=text)
        if response.error:
            pending.handle.fail(OperationError(response.error))
            return
        # A rank that is out of data counts with values that change nothing.
        absent = values_of_joined(response.request) if response.joined else b""
        values = {rank: taken[rank].values if rank in taken else absent for rank in ranks}
        results = results_of(response, values, self._me, sums)
        for target, result in zip(pending.outputs, results, strict=False):
            target[...] = result
        pending.handle.finish(response, pending.outputs or results)

    def _change_process_sets(self, handle: Handle, response: Response) -> None:
        request = response.request
        adds = request.kind == "add_process_set"
        if error := response.error or self._why_no_change(request):
            handle.fail(OperationError(error))
            return
        if adds:
            self.fix_nodes("process sets")
            self._process_sets[number := next(self._set_numbers)] = request.ranks
        else:
            del self._process_sets[number := request.process_set]
        self.rank, self.sets = self._numbering()
        handle.finish(response, [np.array([number])])

    def _why_no_change(self, request: Request) -> str:
        if request.kind == "add_process_set" and request.ranks in self.sets.values():
            return f"Attempted to add a duplicate process set: {list(request.ranks)}"
        if request.kind == "remove_process_set" and request.process_set not in self._process_sets:
            return f"There is no process set {request.process_set}."
        return ""

    # Ranks that are out of data ----------------------------------------------------------------

    def _has_joined(self, rank: int, contribution: Contribution) -> None:
        """Note that a rank is out of data: operations no longer wait for it."""
        self._membership.halt.paused = True
        if rank != self._me:
            own = self._steps.confirm(Joined(rank, contribution.last_step))
            self._report([own, *self._joining.reports()])
        self._lead()
        self._continue_all()

    def _has_stepped(self, rank: int, reports: bytes) -> None:
        for report in decode_requests(rank, reports):
            if isinstance(report, StepReport):
                self._joining.add(rank, report)
        self._lead()

    def _lead(self) -> None:
        joined = self._contributions.joined.keys()
        if self._me in joined:
            for _, notice in self._joining.following(self._view.ranks - joined):
                self._steps.to_follow.put(notice.optimizer)

    def _report(self, reports: Sequence[StepReport]) -> None:
        message = HEADER.pack(STEPS, 0, 0, 0) + encode(reports)
        with self._state_lock:
            self._send(self._contributions.joined.keys() & self._view.ranks, message)

    def _all_have_joined(self, handle: Handle, taken: Mapping[int, Contribution]) -> None:
        """All ranks are out of data: begin anew."""
        self._contributions.drop_older(taken)
        halt = self._membership.halt
        halt.commits = max(one.commits for one in taken.values())
        halt.paused = bool(self._membership.closed_by)
        self.numbers = defaultdict(int, join=self.numbers["join"] + 1)
        error = self._joining.finish()
        self._steps.restart()
        self._steps.to_follow.put(None)
        for rank, contribution in self._contributions.joined.items():
            self._has_joined(rank, contribution)  # It is already out of data once more.
        if error:
            handle.fail(OperationError(error))
            return
        ranks = self.program_view.order
        order = sorted(taken.keys() & {*ranks}, key=lambda rank: (taken[rank].last_step, rank))
        handle.finish(Response(handle.request, joined=tuple(map(ranks.index, order))), [])

    # Views -----------------------------------------------------------------------------------

    def _enter_newest_view(self) -> None:
        # On a rank that the others continue without, ``poll`` fails all operations instead.
        if (view := self._membership.view) is not self._view and self._me in view.ranks:
            self._enter(view)

    def _enter(self, view: View) -> None:
        """Start with a new view: tell its ranks which operations this rank has delivered."""
        self._lost |= self._view.ranks - view.ranks
        self._view = self._views[view.number] = view
        self._entering = set(view.ranks) - {self._me}
        if self._contributions.joined:
            self._report([self._steps.report(), *self._joining.reports()])
        for rank in self._entering:
            known = [(number, s[rank]) for number, s in self._delivered if rank in s]
            data = np.array(known, np.int64).reshape(-1, 2).tobytes()
            self._post.send(rank, HEADER.pack(ENTERED, view.number, 0, 0) + data)
        early, self._early = self._early, []
        for sender, message in early:
            self._receive(sender, message)
        self._after_entering()

    def _has_entered(self, sender: int, delivered: list[list[int]]) -> None:
        """Note that a rank has entered the view, and which operations it has delivered before."""
        view_of = {serial: number for number, serial in delivered}
        for pending in self._pending.values():
            pending.delivered_in = view_of.get(pending.serial, pending.delivered_in)
        self._entering.discard(sender)
        self._after_entering()

    def _after_entering(self) -> None:
        """When all ranks have entered: deliver what others have delivered, and repeat the rest."""
        if self._entering:
            return
        for key, pending in list(self._pending.items()):
            if pending.delivered_in is not None and key in self._pending:
                self._deliver(key, self._views[pending.delivered_in])
        self._contributions.forget(self._lost)
        self._lead()
        self._continue_all()


@dataclass(frozen=True)
class Contribution:
    """The request and the values of one rank for an operation.

    Attributes:
        serial: the number of this request among those of this rank.
        request: without values.
        values: the bytes of its tensors, one after the other.
    """

    serial: int
    request: Request
    values: bytes

    @property
    def last_step(self) -> int:
        """For ``JOIN``: the number of the rank's last step."""
        return int(np.frombuffer(self.values, np.int64)[0])

    @property
    def commits(self) -> int:
        """For ``JOIN``: how often the rank's program has committed."""
        return int(np.frombuffer(self.values, np.int64)[1])


@dataclass(eq=False)
class Submitted:
    """An operation that this rank has submitted, and whose result is not there yet.

    Attributes:
        serial: of this rank's request.
        handle: for the caller.
        outputs: arrays for results that have the inputs' shapes.
        since: when this rank submitted the operation.
        ready: by number of the view, the ranks that have received the values of all ranks.
        delivered_in: the number of the view in which another rank has delivered the operation.
        relayed: whether its values reach the ranks of other nodes through the first of each.
    """

    serial: int
    handle: Handle
    outputs: list[Array]
    since: float
    ready: defaultdict[int, set[int]] = field(default_factory=lambda: defaultdict(set))
    delivered_in: int | None = None
    relayed: bool = False


class Contributions:
    """The contributions that one rank has received, and its own.

    A rank may be ahead of others, and use the name of an operation again. So there may be several
    contributions of a rank to one name.

    Attributes:
        sums: those of sites, by the rank that has summed and the serial of its request.
    """

    def __init__(self) -> None:
        self.sums: dict[tuple[int, int], bytes] = {}
        self._sent: defaultdict[Key, defaultdict[int, deque[Contribution]]] = defaultdict(
            lambda: defaultdict(deque)
        )

    @property
    def joined(self) -> Mapping[int, Contribution]:
        """For each rank that is out of data, its contribution to ``JOIN``."""
        return {rank: those[0] for rank, those in self._sent[JOIN].items() if those}

    def add(self, sender: int, key: Key, contribution: Contribution) -> bool:
        """Add a contribution; returns whether it is the only one of this rank to this operation."""
        those = self._sent[key][sender]
        those.append(contribution)
        return len(those) == 1

    def members(self, key: Key, ranks: Collection[int]) -> frozenset[int]:
        """Those of these ranks that take part, or none as long as one is missing.

        Ranks that are out of data take part only in operations that they have submitted before.
        """
        members = frozenset(rank for rank in ranks if self._takes_part(key, rank))
        missing = frozenset(ranks) - members
        if missing and (key == JOIN or missing - self.joined.keys()):
            return frozenset()
        return members

    def missing(self, key: Key, ranks: Collection[int]) -> set[int]:
        """Those of these ranks that have not contributed to an operation, and still have data."""
        return {rank for rank in ranks if not self._takes_part(key, rank)} - self.joined.keys()

    def first(self, key: Key, rank: int) -> Contribution:
        """The oldest contribution of a rank to an operation."""
        return self._sent[key][rank][0]

    def take(self, key: Key, ranks: Collection[int]) -> dict[int, Contribution]:
        """Remove the contributions of these ranks to an operation that is complete."""
        members = [rank for rank in sorted(ranks) if self._takes_part(key, rank)]
        sent = self._sent[key]
        taken = {rank: sent[rank].popleft() for rank in members}
        if not any(sent.values()):
            del self._sent[key]
        return taken

    def _takes_part(self, key: Key, rank: int) -> bool:
        """Whether a rank has contributed to an operation, and not to a later one of this name."""
        those, joins = self._sent[key][rank], self._sent[JOIN][rank]
        return bool(those) and (not joins or those[0].serial <= joins[0].serial)

    def drop_older(self, than: Mapping[int, Contribution]) -> None:
        """Drop what each rank has sent before, for operations in which this rank took no part."""
        for rank, serial in list(self.sums):
            if rank in than and serial < than[rank].serial:
                del self.sums[rank, serial]
        for key, sent in list(self._sent.items()):
            for rank, those in sent.items():
                while those and rank in than and those[0].serial < than[rank].serial:
                    those.popleft()
            if not any(sent.values()):
                del self._sent[key]

    def forget(self, lost: Set[int]) -> None:
        """Drop the contributions of lost ranks."""
        self.sums = {key: total for key, total in self.sums.items() if key[0] not in lost}
        for sent in self._sent.values():
            for rank in sent.keys() & lost:
                del sent[rank]
