"""One member's record of its clients' traffic in the last minute.

It has two parts, both of a fixed size: weighted samples of all calls (``sampler``), and the largest and the
slowest calls. Every call is compared with the thresholds for the second part, so sampling cannot miss one.

The monitor has no task and draws from a random stream of its own, so it does not affect a simulated run.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Mapping, Sequence
from math import inf
from typing import Final, NamedTuple, Protocol, TypeAlias

import msgspec

from tercet.core.wire.http2.streams import UnaryRequest
from tercet.net.server.auth.authenticator import Credentials
from tercet.net.world import World

from .keys import KEY_BYTES_MAX, key_of, longest_prefix
from .sampler import Sampler

WINDOW_SECONDS: Final = 60  # Fixed: only selects statistics.
#: The length of the lists of the largest and the slowest calls.
CALLS_LISTED: Final = 5
#: The address of the program that embeds the member.
EMBEDDED: Final = "embedded"
TOP_PATH: Final = "/tercetpb.Traffic/Top"

#: A steady load fills less than a third of this. If bursts fill it, the report covers less than a minute.
SAMPLES_KEPT: Final = 4096
_USER_CHARACTERS_MAX: Final = 64
#: A call that is smaller and faster than these is listed only if it was sampled.
LARGE_BYTES: Final = 4096
SLOW_SECONDS: Final = 0.05  # Fixed: only selects statistics.
#: The largest and the slowest calls are selected anew in each period of this length.
_PERIOD_SECONDS: Final = 10  # Fixed: only selects statistics.
#: To enter a full list, a call must exceed the last one by this factor, unless it was sampled. Otherwise, a
#: queue that keeps growing would make each call the slowest so far.
_MARGIN: Final = 1.1

#: Takes the metadata of a call and the common name of its certificate, and returns a user name or "".
NameOf: TypeAlias = Callable[[Mapping[str, str], str], str]


class SlowCalls(Protocol):
    """Warns about slow unary calls. The monitor reports them, because it times every call anyway."""

    #: The duration above which a call is reported.
    slow_call_seconds: float

    def on_slow_call(
        self, path: str, caller: Credentials, remote: str, request: bytes, sent: int, started: float
    ) -> None:
        """Report a call that has just ended. The arguments are as for ``TrafficMonitor.record_call``."""


class Load(msgspec.Struct, array_like=True, gc=False):
    """The estimated calls of one connection to one method and key prefix."""

    remote: str
    user: str
    path: str
    prefix: bytes  # b"" if the calls have no key
    requests: float
    received: float  # bytes
    sent: float
    samples: int
    weight: float  # the sum of their weights


class Call(msgspec.Struct, array_like=True, gc=False):
    """One of the largest or slowest calls."""

    remote: str
    user: str
    path: str
    key: bytes
    received: int  # bytes
    sent: int
    seconds: float
    ended: float  # on the member's monotonic clock


class Report(msgspec.Struct):
    """One member's traffic in the ``seconds`` before ``now``, which is on its monotonic clock."""

    now: float
    seconds: float
    loads: list[Load]
    largest: list[Call]
    slowest: list[Call]


class _Token(msgspec.Struct):
    """The ``Credentials`` of a call without a certificate."""

    metadata: Mapping[str, str]
    client_common_name: str = ""


class _Ranked(NamedTuple):
    """A call and its cost, which is a size or a duration."""

    cost: float
    call: Call


class _Ranking:
    """The calls with the highest costs in each period of the last minute."""

    def __init__(self, floor: float) -> None:
        #: A call must cost more than this to be worth offering.
        self.threshold = floor
        self._floor = floor
        # The costs and calls of each period, highest first. The last list is that of the current period.
        self._periods: deque[list[_Ranked]] = deque([[]], maxlen=WINDOW_SECONDS // _PERIOD_SECONDS + 1)

    def start_period(self) -> None:
        self._periods.append([])
        self.threshold = self._floor

    def offer(self, cost: float, call: Call) -> None:
        """Add a call to the current period if it is among its ``CALLS_LISTED`` most costly ones."""
        current = self._periods[-1]
        if len(current) == CALLS_LISTED:
            if cost <= current[-1].cost:
                return
            current.pop()
        current.append(_Ranked(cost, call))
        current.sort(key=_highest_cost_first)
        if len(current) == CALLS_LISTED:
            self.threshold = max(self._floor, current[-1].cost * _MARGIN)

    def highest(self, since: float) -> list[Call]:
        """Return the most costly calls that ended at or after the time ``since``, highest first."""
        recent = [entry for period in self._periods for entry in period if entry.call.ended >= since]
        recent.sort(key=_highest_cost_first)
        return [entry.call for entry in recent[:CALLS_LISTED]]


def _highest_cost_first(entry: _Ranked) -> float:
    return -entry.cost


class TrafficMonitor:
    """Records the calls of one member. Sizes are bytes of protobuf messages, and times are monotonic seconds.

    No method raises, whatever a request contains.
    """

    def __init__(self, world: World, name_of: NameOf, slow_calls: SlowCalls | None = None) -> None:
        """Create an empty monitor.

        Args:
            name_of: Identifies the user of a sampled call. It must have no side effects.
            slow_calls: Is notified of slow unary calls, unless it is None.
        """
        #: The methods whose duration is the member's doing. A lock, for example, waits for other clients.
        self.timed_paths: Container[str] = ()
        #: The clock of all times.
        self.now = world.clock.monotonic
        self._name_of = name_of
        self._slow_calls = slow_calls
        self._warning_seconds = inf if slow_calls is None else slow_calls.slow_call_seconds
        self._rng = world.rng.stream("traffic")
        # The start of the time that ``_samples`` covers without a gap.
        self._complete_since = self.now()
        self._sampler = Sampler(self._rng, self._complete_since)
        # The time of each sample, and the load that it stands for; oldest first.
        self._samples: deque[tuple[float, Load]] = deque()
        self._largest = _Ranking(LARGE_BYTES)
        self._slowest = _Ranking(SLOW_SECONDS)
        # The first call after these times adapts the sampler, and starts a period of the rankings.
        self._adapt_at = self._complete_since
        self._period_ends_at = self._complete_since + _PERIOD_SECONDS

    def record_completed(self, calls: Sequence[tuple[UnaryRequest, int]], remote: str, now: float) -> None:
        """Like ``record_call`` for unary gRPC calls and the sizes of their responses, at a lower cost."""
        if now >= self._adapt_at:
            self._adapt(now)
        # Local variables save 20% of the cost. They are read again after a call that changes their sources.
        sampler = self._sampler
        countdown = sampler.countdown
        call_bytes = sampler.call_bytes
        large_bytes = self._largest.threshold
        slow_if_started_before = now - self._slowest.threshold
        warn_if_started_before = now - self._warning_seconds
        for call, sent in calls:
            if call.started < warn_if_started_before:
                self._warn(call.path, call, remote, call.message, sent, call.started)
            size = len(call.message) + sent
            countdown -= size + call_bytes
            is_sampled = countdown < 0
            if is_sampled or size > large_bytes or call.started < slow_if_started_before:
                sampler.countdown = countdown
                self._record_notable_call(call.path, call, remote, call.message, sent, call.started, now)
                countdown = sampler.countdown
                call_bytes = sampler.call_bytes
                large_bytes = self._largest.threshold
                slow_if_started_before = now - self._slowest.threshold
        sampler.countdown = countdown

    def record_call(
        self, path: str, metadata: Mapping[str, str], remote: str, request: bytes, sent: int, started: float
    ) -> None:
        """Record a unary call of the gateway or the embedding program, which has just ended.

        ``sent`` is the size of its response; 0 if it failed.
        """
        now = self.now()
        if now >= self._adapt_at:
            self._adapt(now)
        if now - started > self._warning_seconds:
            self._warn(path, _Token(metadata), remote, request, sent, started)
        sampler = self._sampler
        size = len(request) + sent
        sampler.countdown -= size + sampler.call_bytes
        is_sampled = sampler.countdown < 0
        if is_sampled or size > self._largest.threshold or now - started > self._slowest.threshold:
            self._record_notable_call(path, _Token(metadata), remote, request, sent, started, now)

    def sample(self, count: int, size: int) -> float:
        """Count messages of a stream. Return 0, or else a weight that the caller must pass to ``add``.

        Args:
            count: The number of requests, or 1 for responses that are sent together.
            size: Their total size.
        """
        now = self.now()
        if now >= self._adapt_at:
            self._adapt(now)
        sampler = self._sampler
        sampler.countdown -= size + count * sampler.call_bytes
        return sampler.take(count, size, now) if sampler.countdown < 0 else 0.0

    def add(
        self, weight: float, path: str, remote: str, user: str, key: bytes, *, requests: int = 0,
        received: int = 0, sent: int = 0,
    ) -> None:  # fmt: skip
        """Store a sample. The amounts are those of the sampled messages alone."""
        if len(self._samples) == SAMPLES_KEPT:  # drop the oldest; the report then begins at its time
            self._complete_since, _ = self._samples.popleft()
        prefix = longest_prefix(key[:KEY_BYTES_MAX])
        user = user[:_USER_CHARACTERS_MAX]
        load = Load(
            remote,
            user,
            path,
            prefix,
            requests=weight * requests,
            received=weight * received,
            sent=weight * sent,
            samples=1,
            weight=weight,
        )
        self._samples.append((self.now(), load))

    def record_requests(self, path: str, caller: Credentials, remote: str, requests: Sequence[bytes]) -> None:
        """Record requests that have arrived together on a stream. The first one's key stands for all."""
        size = sum(map(len, requests))
        weight = self.sample(len(requests), size)
        if weight:
            key = key_of(path, requests[0], self._rng)
            self.add(weight, path, remote, self.user_of(caller), key, requests=len(requests), received=size)

    def record_response(self, path: str, caller: Credentials, remote: str, request: bytes, sent: int) -> None:
        """Record one of the responses to ``request``."""
        weight = self.sample(1, sent)
        if weight:
            self.add(weight, path, remote, self.user_of(caller), key_of(path, request, self._rng), sent=sent)

    def record_stream_end(
        self, path: str, caller: Credentials, remote: str, request: bytes, sent: int, started: float
    ) -> None:
        """Consider a stream for the largest calls. Its messages have been recorded already."""
        size = len(request) + sent
        if size > self._largest.threshold:
            now = self.now()
            key = key_of(path, request, self._rng)
            call = Call(remote, self.user_of(caller), path, key, len(request), sent, now - started, now)
            self._largest.offer(size, call)

    def user_of(self, caller: Credentials) -> str:
        """Return the name of a call's user, truncated; "" if it is unknown."""
        return self._name_of(caller.metadata, caller.client_common_name)[:_USER_CHARACTERS_MAX]

    def choose(self, messages: Sequence[bytes]) -> bytes:
        """Return one of the messages, which must not be empty, at random in proportion to their sizes."""
        return self._rng.choices(messages, [len(message) for message in messages])[0]

    def report(self) -> Report:
        """Return the traffic of the last minute."""
        now = self.now()
        since = now - WINDOW_SECONDS
        self._drop_samples_before(since)
        seconds = min(now - self._complete_since, WINDOW_SECONDS)
        loads = [load for _, load in self._samples]
        return Report(now, seconds, loads, self._largest.highest(since), self._slowest.highest(since))

    def _warn(
        self, path: str, caller: Credentials, remote: str, request: bytes, sent: int, started: float
    ) -> None:
        if self._slow_calls is not None and path in self.timed_paths:
            self._slow_calls.on_slow_call(path, caller, remote, request, sent, started)

    def _record_notable_call(
        self, path: str, caller: Credentials, remote: str, request: bytes, sent: int, started: float,
        now: float,
    ) -> None:  # fmt: skip
        """Record a unary call that was sampled, or has exceeded a threshold."""
        size = len(request) + sent
        is_sampled = self._sampler.countdown < 0
        is_timed = path in self.timed_paths
        if not (is_sampled or is_timed or size > self._largest.threshold):
            return  # it was only slow, which is normal for a method such as Lock
        user = self.user_of(caller)
        key = key_of(path, request, self._rng)
        if is_sampled:
            weight = self._sampler.take(1, size, now)
            self.add(weight, path, remote, user, key, requests=1, received=len(request), sent=sent)
        call = Call(remote, user, path, key, len(request), sent, now - started, now)
        if path != TOP_PATH:  # an open console would fill the list of a quiet cluster
            self._largest.offer(size, call)
        if is_timed:
            self._slowest.offer(call.seconds, call)

    def _adapt(self, now: float) -> None:
        """Adapt the sampler and drop old samples, about once per second. Start a period if it is due."""
        self._adapt_at = now + 1
        self._sampler.adapt(now)
        self._drop_samples_before(now - WINDOW_SECONDS)
        if now >= self._period_ends_at:
            self._period_ends_at = now + _PERIOD_SECONDS
            self._largest.start_period()
            self._slowest.start_period()

    def _drop_samples_before(self, since: float) -> None:
        while self._samples and self._samples[0][0] < since:
            self._samples.popleft()


def traffic_of(methods: object) -> TrafficMonitor | None:
    """Return the monitor of a member's ``Methods``; None for those of a proxy."""
    return getattr(methods, "traffic", None)


def remote_of(client: object) -> str:
    """Return the address of a call or a ``StreamClient``; ``EMBEDDED`` if it has no connection."""
    return getattr(client, "remote", EMBEDDED)
