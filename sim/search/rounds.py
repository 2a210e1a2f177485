"""Recognize the rounds of a quorum protocol in a run, without knowing its messages.

A *round* is a series of equal requests that one host, its *caller*, sends to several servers, together or in
turn. The servers that get such requests in any round are its *replicas*. Requests of an unknown protocol are
equal if they come from the same call stack (``testbed.sent_requests``).
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from ..testbed.nemesis import HostIo
from ..testbed.sent_requests import Effect, RequestKey
from .link_cuts import own_servers
from .runs import SimulationResult

_REPLICAS_MIN: Final = 3  # with fewer, there is only one majority
#: The longest time between two requests of a round, and between a datagram and its reply.
_GAP_SECONDS_MAX: Final = 0.05
#: A round that begins this soon after the end of its caller's previous one belongs to the same operation.
_PHASE_GAP_SECONDS_MAX: Final = 0.007  # a new connection takes a round trip


class Send(NamedTuple):
    """A send of a run, with the number (from 1) on its link by which a trigger finds it again."""

    io: HostIo
    number: int
    follows_write: bool  # the host has changed a file since its previous send


@dataclass(eq=False)
class Round:
    """The requests of one round and their replies, both by replica and in the order of time."""

    key: RequestKey
    requests: dict[str, Send]
    replies: dict[str, Send] = field(default_factory=dict)
    #: In alphabetical order. They include the caller if it runs the same program as the others.
    replicas: tuple[str, ...] = ()
    previous: Round | None = None  # of the same caller

    @property
    def first_request(self) -> Send:
        return next(iter(self.requests.values()))

    @property
    def caller(self) -> str:
        return self.first_request.io.host

    @property
    def start(self) -> float:
        """The time of the first request, in seconds."""
        return self.first_request.io.at

    @property
    def end(self) -> float:
        """The time at which the last request or reply is sent, in seconds."""
        return max(send.io.at for send in (*self.requests.values(), *self.replies.values()))

    @property
    def changes_files(self) -> bool:
        """Whether a replica has written to its disk before it replied."""
        return any(reply.follows_write for reply in self.replies.values())

    @property
    def is_later_phase(self) -> bool:
        """Whether the round directly follows another one, as a store follows a query."""
        return self.previous is not None and self.start - self.previous.end <= _PHASE_GAP_SECONDS_MAX

    @property
    def kind(self) -> Hashable:
        """A key that is equal for rounds with the same purpose.

        The call stack does not suffice, because a task or thread for each replica has the same one in all
        rounds.
        """
        return self.key, self.changes_files, self.is_later_phase


def find_rounds(run: SimulationResult) -> list[Round]:
    """Return the rounds of a passing run at which a fault can start, in the order of time."""
    servers = own_servers(run)
    if len(servers) < _REPLICAS_MIN:
        return []
    series: list[Round] = []
    latest: dict[tuple[str, RequestKey], Round] = {}
    for key, request, reply in _exchanges(run):
        io = request.io
        if io.peer not in servers or io.host not in run.hosts or io.at > run.active_seconds:
            continue
        current = latest.get((io.host, key))
        if current is None or io.peer in current.requests or io.at - current.end > _GAP_SECONDS_MAX:
            current = latest[io.host, key] = Round(key, requests={})
            series.append(current)
        current.requests[io.peer] = request
        if reply is not None:
            current.replies[io.peer] = reply
    rounds = [candidate for candidate in series if len(candidate.requests) > 1]
    _set_replicas(rounds, run, servers)
    rounds = [candidate for candidate in rounds if len(candidate.replicas) >= _REPLICAS_MIN]
    latest_by_caller: dict[str, Round] = {}
    for current in rounds:
        current.previous = latest_by_caller.get(current.caller)
        latest_by_caller[current.caller] = current
    return rounds


def _set_replicas(rounds: list[Round], run: SimulationResult, servers: set[str]) -> None:
    """Give each round the servers of all equal ones, because a caller may ask only a majority each time."""
    programs = {(io.host, io.sender.program) for io in run.activity if io.sender is not None}
    replicas: defaultdict[RequestKey, set[str]] = defaultdict(set)
    for current in rounds:
        replicas[current.key].update(current.requests)
        is_callers_program = all((peer, current.key.program) in programs for peer in current.requests)
        if is_callers_program and current.caller in servers:
            replicas[current.key].add(current.caller)
    for current in rounds:
        current.replicas = tuple(sorted(replicas[current.key]))


def _exchanges(run: SimulationResult) -> Iterator[tuple[RequestKey, Send, Send | None]]:
    """Yield each request of a run with its key and its reply, in the order of time.

    ``run.sent`` knows only the replies on the request's own connection, and lists all other messages as
    requests. Such a message is a reply if its receiver has just sent a request that has none.
    """
    sends = _numbered_sends(run)
    keys: dict[int, RequestKey] = {}
    replies: dict[int, int | None] = {}
    unanswered: defaultdict[tuple[str, str], deque[int]] = defaultdict(deque)  # by link
    for request in run.sent.requests:
        send = sends.get(request.first_send)
        if send is None or request.effect is Effect.ROUTINE:
            continue
        io = send.io
        if request.reply is None:
            waiting = unanswered[io.peer, io.host]
            while waiting and io.at - sends[waiting[0]].io.at > _GAP_SECONDS_MAX:
                waiting.popleft()
            if waiting:
                replies[waiting.popleft()] = request.first_send
                continue
            unanswered[io.host, io.peer].append(request.first_send)
        keys[request.first_send] = request.key.without_results()
        replies[request.first_send] = request.reply
    for position, key in keys.items():
        reply = replies[position]
        yield key, sends[position], None if reply is None else sends.get(reply)


def _numbered_sends(run: SimulationResult) -> dict[int, Send]:
    """Return the sends of a run by their positions in its activity."""
    sends = {}
    counts: Counter[tuple[str, str]] = Counter()
    receivers: set[str] = set()  # the hosts that have received anything, and so have finished their start
    writers: set[str] = set()  # those that have written since their last send
    for position, io in enumerate(run.activity):
        if io.event == "receive":
            receivers.add(io.host)
        elif io.event == "write" and io.host in receivers:
            writers.add(io.host)
        elif io.event == "send":
            counts[io.host, io.peer] += 1
            sends[position] = Send(io, counts[io.host, io.peer], follows_write=io.host in writers)
            writers.discard(io.host)
    return sends
