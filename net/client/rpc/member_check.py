"""Leave a member that does not serve its client, if no timeout of a call would show that.

A watch has no timeout, and a caller's short deadline ends a call before its timeout. So the client *checks*
its member with a linearizable read, which a frozen, cut off or lagging member cannot serve.

A late check alone moves nothing: all members may be overloaded, or have no quorum, and each move costs the
members new watches and reads. The client hedges the check on its other endpoints, and moves only if one of
them has responded and its own member still has not.

A link for calls is checked in the same way, and on its own: a load balancer may have given it another member.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from math import inf
from typing import Final, Protocol

import trio

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto.rpc_pb2 import RangeRequest
from tercet.net.connections.backoff import Backoff
from tercet.net.world import World

from .channel import Call
from .endpoints import Endpoints
from .errors import NotProcessed
from .retry import RETRY_SECONDS_MAX, wants_token

#: The share of the client's timeout between two checks, while a watch or a long poll is open.
INTERVAL_FRACTION: Final = 0.5
#: The share after which a check is hedged. The client moves half as much later, so within its timeout.
HEDGE_FRACTION: Final = 0.2
#: The shortest lead of another member. After an election, all members respond at almost the same time.
_LEAD_SECONDS_MIN: Final = 0.25  # Fixed: a shorter timeout lowers it.
#: The shortest time between two calls of ``Call.on_checked``, each of which costs a message per watch.
_REPORT_SECONDS_MIN: Final = 2.0  # Fixed: a late report ends no watch.
#: The read has no token, and needs no permission: Tercet and etcd reject it only after they have caught up
#: with the leader. ``MemberList`` would not do, because it is never linearizable in etcd 3.4.
MEMBER_CHECK_KEY: Final = b"tercet/member-check"
RANGE: Final = "/etcdserverpb.KV/Range"

#: Takes the seconds of silence after which a connection certainly has no backlog.
HasBacklog = Callable[[float], bool]


class Checked(Protocol):
    """The part of a gRPC connection or of a link that a check uses."""

    async def wait_until_served(self) -> None:
        """Return once the member has served a linearizable read. Raises ``NotProcessed``."""

    def detecting_backlog(self) -> AbstractContextManager[HasBacklog]:
        """Return a block that can tell whether a response is late for a reason other than its member.

        Its entry raises ``NotProcessed``.
        """

    def move_retryable_calls(self) -> None:
        """Repeat elsewhere what can be repeated. The client has a better member."""


class Dialing(Protocol):
    """The part of ``BaseConnector`` that a check uses."""

    world: World
    endpoints: Endpoints

    async def replace(
        self, connection: Checked, offset: int, test: Callable[[Checked], Awaitable[None]]
    ) -> None: ...


class MemberCheck:
    """Checks the member of one connection. At most one check runs at a time.

    Args:
        timeout: The client's timeout in seconds.
        start_soon: Starts a task that ends with the connection.
    """

    def __init__(
        self, connector: Dialing, timeout: float, connection: Checked, start_soon: Callable[..., None]
    ) -> None:
        self._connection = connection
        self._connector = connector
        self._start_soon = start_soon
        self._clock = connector.world.clock
        self._timeout = timeout
        self.waiting_calls: dict[Call, None] = {}  # the open watches and long polls, oldest first
        self._is_permanent = False  # checks continue without such calls
        self._due_at = inf  # of the next check, on the monotonic clock
        self._hedge_after = self._timeout * HEDGE_FRACTION  # of the next check, in seconds
        self._pause = trio.CancelScope()  # until then
        self._race = trio.CancelScope()  # of the latest check
        self._is_running = False
        self._started_at = -inf  # of the latest check
        self._ended_at = -inf
        self._latency = 0.0  # of its response, in seconds; 0 if it had none
        self._hedged_count = 0
        self._reported_at = self._clock.monotonic()
        self._random = connector.world.rng.stream("member-check")

    def on_waiting(self, call: Call) -> None:
        """Schedule a check for a new watch or long poll.

        It also runs if the call ends earlier, because a caller with a short deadline reopens its watch.
        """
        self.waiting_calls[call] = None
        self._schedule(self._clock.monotonic() + self._timeout * INTERVAL_FRACTION)

    def keep_checking(self) -> None:
        """Check now, and then at the usual interval until the connection ends."""
        self._is_permanent = True
        self._schedule(self._clock.monotonic())

    def on_abandoned(self) -> None:
        """Schedule a check, because a call has ended without a response. A flood of them shares one."""
        self._schedule(max(self._clock.monotonic(), self._ended_at + self._timeout * HEDGE_FRACTION))

    def check_now(self, hedge_after: float) -> None:
        """See ``GrpcChannel.check_member``."""
        self._hedge_after = min(self._hedge_after, hedge_after)
        self._schedule(self._clock.monotonic())

    def postpone(self) -> None:
        """See ``GrpcChannel.confirm_member``."""
        self._race.cancel()  # a slow member that serves is better than a move, which reloads each mirror
        if self._due_at < inf:
            self._due_at = self._clock.monotonic() + self._timeout * INTERVAL_FRACTION
        self._report_served()

    def is_late(self) -> bool:
        """Return whether a check has been running for so long that it is normally hedged."""
        return self._ended_at < self._started_at < self._clock.monotonic() - self._timeout * HEDGE_FRACTION

    def spread(self) -> None:
        """After a probe has selected the next endpoint, let a waiting client select any of the other ones."""
        endpoints = self._connector.endpoints
        if self.waiting_calls and len(endpoints) > 1:
            endpoints.position += self._random.randrange(len(endpoints) - 1)

    def _report_served(self) -> None:
        """Let the watches advance their resume revisions, which a later move needs."""
        if self._clock.monotonic() < self._reported_at + _REPORT_SECONDS_MIN:
            return
        self._reported_at = self._clock.monotonic()
        for call in self.waiting_calls:
            if call.on_checked is not None:
                call.on_checked(call)

    def _schedule(self, due_at: float) -> None:
        if due_at >= self._due_at:
            return
        self._due_at = due_at
        self._pause.cancel()
        if not self._is_running:
            self._is_running = True
            self._start_soon(self._run_checks)

    async def _run_checks(self) -> None:
        clock = self._clock
        while self._due_at < inf:
            due_at = self._due_at
            with trio.CancelScope() as self._pause:
                await clock.sleep(max(0.0, due_at - clock.monotonic()))
            if self._due_at != due_at:
                continue
            await self._check()
            # This discards the requests that have arrived during the check.
            self._hedge_after = self._timeout * HEDGE_FRACTION
            self._due_at = inf
            if self.waiting_calls or self._is_permanent:
                self._due_at = self._ended_at - self._latency + self._timeout * INTERVAL_FRACTION
        self._is_running = False

    async def _check(self) -> None:
        """Wait until the member has responded, the client has left it, or the check has timed out."""
        self._started_at = self._clock.monotonic()
        hedge_after = self._hedge_after
        if self._started_at < self._ended_at + self._timeout:
            # In a lasting overload, further connections would only add to the load.
            hedge_after = max(hedge_after, min(2 * self._latency, self._timeout))
        self._latency = 0.0
        with self._clock.timeout(hedge_after + 2 * self._timeout) as self._race:
            async with trio.open_nursery() as race:
                race.start_soon(self._hedge, hedge_after, race)
                await self._try_own_member(race)
        self._ended_at = self._clock.monotonic()

    async def _try_own_member(self, race: trio.Nursery) -> None:
        """End ``race`` once the connection's member has served a read."""
        with suppress(NotProcessed):  # a connection at its stream limit cannot be checked
            await self._connection.wait_until_served()
            self._latency = self._clock.monotonic() - self._started_at
            self._report_served()
        race.cancel_scope.cancel()

    async def _hedge(self, hedge_after: float, race: trio.Nursery) -> None:
        """After ``hedge_after`` seconds, add one endpoint after another to ``race``.

        Their order is random, so that the clients of a member spread over the others. The last one is the
        member's own, which may be a load balancer or a name with several addresses.
        """
        await self._clock.sleep(hedge_after)
        lead = max(hedge_after / 2, min(_LEAD_SECONDS_MIN, self._timeout * HEDGE_FRACTION / 2))
        count = len(self._connector.endpoints)
        skipped = self._hedged_count * count  # whole laps, so that each check dials other addresses
        with suppress(NotProcessed), self._connection.detecting_backlog() as has_backlog:
            self._hedged_count += 1
            others = self._random.sample(range(1, count), count - 1)
            for offset in (*others, count):
                race.start_soon(self._try_endpoint, skipped + offset, lead, has_backlog, race)
                await self._clock.sleep(1.5 * lead)  # a healthy member wins before the next dial
            await trio.sleep_forever()

    async def _try_endpoint(
        self, offset: int, lead: float, has_backlog: HasBacklog, race: trio.Nursery
    ) -> None:
        """Move the client to an endpoint, and end ``race``, once that is ``lead`` seconds ahead."""

        async def wait_until_ahead(other: Checked) -> None:
            await other.wait_until_served()
            # After an outage, the first read may wait for a message that was lost, although its member works.
            race.start_soon(self._try_own_member, race)
            await self._clock.sleep(lead)
            # On a narrow link, the response waits behind a large one, which a move would only restart.
            while has_backlog(2 * lead):
                await self._clock.sleep(lead)
            await trio.lowlevel.checkpoint_if_cancelled()  # two endpoints may be ahead at the same time

        count = len(self._connector.endpoints)
        # A load balancer may choose the same member again, so an attempt on the own endpoint has a deadline.
        seconds = inf if offset % count else 3 * lead
        while True:
            with self._clock.timeout(seconds) as attempt, suppress(OSError, NotProcessed):
                await self._connector.replace(self._connection, offset, wait_until_ahead)
                break
            if attempt.cancelled_caught:
                seconds *= 2
                offset += count  # the next address of a name
            else:
                await self._clock.sleep(2 * lead)
        self._connection.move_retryable_calls()
        race.cancel_scope.cancel()


async def read_until_served(world: World, start_check: Callable[[bytes], Call]) -> None:
    """Repeat the read until its member serves it. Raise ``NotProcessed`` if it cannot be sent."""
    backoff = Backoff(world, maximum=RETRY_SECONDS_MAX)
    while True:
        call = start_check(check_request(serializable=False))
        try:
            while await call.receive() is not None:
                pass
            return
        except NotProcessed:
            raise
        except TercetError as error:
            if _is_access_error(error):
                return
        finally:
            call.cancel()
        await backoff.sleep()


def check_request(*, serializable: bool) -> bytes:
    """Return the read of a check."""
    return RangeRequest(key=MEMBER_CHECK_KEY, count_only=True, serializable=serializable).SerializeToString()


def _is_access_error(error: TercetError) -> bool:
    if not isinstance(error, RpcError):
        return False
    return error.code in (Status.PERMISSION_DENIED, Status.UNAUTHENTICATED) or wants_token(error.message)
