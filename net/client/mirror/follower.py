"""Keep a mirror's copy current, and know its age.

Two kinds of request continue one cursor. A *confirmation* is linearizable and does not wait, so its response
has every command that was acknowledged before it was sent. Only that time of sending sets the age. A *long
poll* delivers changes early, and proves nothing: its member may be behind.
"""

from __future__ import annotations

from contextlib import ExitStack
from math import inf
from typing import Any, Final, NamedTuple

import trio

from tercet.core.errors import Rejected, TercetError, Unavailable
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.common.tasks import in_background
from tercet.net.connections.backoff import Backoff

from ..holding.severity import is_misconfigured
from ..recipes.spread.table_view import TABLE_KEYS
from ..rpc.client import RpcClient
from ..rpc.errors import ClusterMismatch
from .config import MirrorConfig
from .draft import PAGE_BYTES_MIN, Draft
from .loading import Loading
from .state import TableState

_POLL_SECONDS: Final = 10.0  # the server's limit of a long poll
#: A confirmation is late after the mirror's interval, but not earlier than this.
_LATE_SECONDS_MIN: Final = 0.25  # Fixed: it only starts a comparison of the members.
#: The pause after a change, so that a busy table costs its member at most 50 responses per second.
_GATHER_PAUSE_SECONDS: Final = 0.02
#: The longest pause after a rejection. Each attempt may cost a login, and a line in the audit log.
_REJECTED_PAUSE_SECONDS_MAX: Final = 10.0
_NO_RESPONSE: Final = "no later confirmation has arrived, for which latest() would wait"


class Published(NamedTuple):
    """A state with its age. One assignment replaces both, so other threads need no lock."""

    state: TableState[Any, Any] | None  # None: there is nothing that may be read
    confirmed_at: float  # it has every command that was acknowledged before this monotonic time


_NOTHING: Final = Published(None, -inf)


class Follower:
    """Follows one table in a background task of the client, from ``start`` until ``stop``.

    Attributes:
        interval: The seconds between two confirmations.
    """

    def __init__(self, client: RpcClient, config: MirrorConfig) -> None:
        self.is_started = False
        self.is_running = False
        self.published = _NOTHING
        self.interval = min(config.max_age / 3, _POLL_SECONDS)
        self.clock = client.world.clock
        self._client = client
        self._config = config
        self._draft = Draft(config)
        self._scope = trio.CancelScope()
        self._ended = trio.Event()
        self._exported_age = ExitStack()
        self._error: TercetError | None = None  # of the last confirmation
        self._loading = Loading(client.world)
        self._poll_backoff = Backoff(client.world, maximum=self.interval)
        # Confirmations are numbered, so that ``latest`` can wait for one that was sent after its call.
        self._sent = 0
        self._needed = 0
        self._confirmed = 0
        self._failed = 0
        self._woken = trio.Event()  # ends the wait for the next confirmation
        self._readers = trio.lowlevel.ParkingLot()

    def age(self) -> float:
        return self.clock.monotonic() - self.published.confirmed_at

    def start(self) -> None:
        """Start to load the table, unless that has happened."""
        if not self.is_started:
            self.is_started = True
            self.is_running = True
            metrics = self._client.metrics
            name = self._config.name
            metrics.total("tercet_mirror_reloads_total", table=name)  # exports 0
            age = metrics.measuring("tercet_mirror_age_seconds", self.age, table=name)
            self._exported_age.enter_context(age)
            self._client.connector.tasks.start_soon(self._run)

    def stop(self) -> None:
        """Drop the copy, and end the requests."""
        self.is_started = True
        self.is_running = False
        self._scope.cancel()
        self._exported_age.close()
        self._drop_copy()

    async def aclose(self) -> None:
        """After ``start``: stop, and wait for the task, even if the caller is cancelled."""
        self.stop()
        with trio.CancelScope(shield=True):
            await self._ended.wait()

    async def wait_for_news(self, seconds: float) -> None:
        """Wait for the next state, confirmation or error, or for ``seconds``."""
        with self.clock.timeout(seconds):
            await self._readers.park()

    async def latest(self) -> TableState[Any, Any]:
        """See ``Mirror.latest``."""
        await trio.lowlevel.checkpoint()
        needed = self._needed = self._sent + 1
        self._woken.set()
        started_at = self.clock.monotonic()
        while self._confirmed < needed or self.published.state is None:
            deadline = max(started_at, self._loading.progressed_at) + self._client.request_timeout
            seconds_left = deadline - self.clock.monotonic()
            is_rejected = self._failed >= needed and _is_rejection(self._error)
            if seconds_left <= 0 or is_rejected or not self.is_running:
                raise self.failure()
            await self.wait_for_news(seconds_left)
        return self.published.state

    def failure(self) -> Exception:
        """Return the error for a read that cannot be served. Any thread may call this."""
        name = self._config.name
        if not self.is_running:
            return RuntimeError(f"the mirror of {name} is not open: read it inside its `with` block")
        error = self._error
        failure: Exception
        if isinstance(error, ClusterMismatch):
            failure = ClusterMismatch(f"cannot mirror {name}: {error}")
        elif _is_rejection(error):
            failure = Rejected(f"cannot mirror {name}{self._requirement(error)}: {error}")
        else:
            age = self.age()
            fact = "is not loaded" if age == inf else f"was last confirmed {age:.1f} s ago"
            delay = "rows are still arriving" if self._loading.is_incomplete else _NO_RESPONSE
            failure = Unavailable(f"the mirror of {name} {fact}: {error or delay}")
        failure.__cause__ = error
        return failure

    def _requirement(self, error: TercetError | None) -> str:
        """Return the clause of a message that names what a rejected mirror lacks; "" if that is unknown."""
        clauses = {
            Status.PERMISSION_DENIED: f", which needs READ on machine/{self._config.definition.name}/",
            Status.UNIMPLEMENTED: ", because this server is not Tercet and has no tables",
        }
        return clauses.get(error.code, "") if isinstance(error, RpcRejected) else ""

    async def _run(self) -> None:
        backoff = Backoff(self._client.world, maximum=min(1.0, self.interval))
        rejected_backoff = Backoff(self._client.world, maximum=_REJECTED_PAUSE_SECONDS_MAX)
        try:
            with self._scope:
                while True:
                    try:
                        await (self._confirm() if self._is_due() else self._poll())
                        backoff.reset()
                        rejected_backoff.reset()
                    except TercetError as error:
                        self._record_error(error)
                        await backoff.sleep()
                        if is_misconfigured(error):
                            await self._wait_until_due(rejected_backoff.next_delay())
        finally:
            self.stop()  # the client may have closed first
            self._ended.set()

    def _is_due(self) -> bool:
        """Return whether the next request must be a confirmation."""
        return not self._draft.is_exact or self._needed > self._confirmed or self.age() >= self.interval

    async def _send(self, request: rpc.TableKeysRequest) -> rpc.TableKeysResponse:
        timeout = self._client.request_timeout + request.wait_ms / 1000
        read = rpc.TableKeysResponse.FromString
        return await self._client.call(TABLE_KEYS, request, read, timeout, idempotent=True)

    async def _confirm(self) -> None:
        """Send a confirmation, and publish the draft if that has made it exact."""
        self._sent += 1
        number = self._sent
        sent_at = self.clock.monotonic()
        connection = self._client.current_connection
        async with in_background(self._report_if_late):
            response = await self._send(self._draft.request())
        if connection is not None and connection is self._client.current_connection:
            connection.confirm_member()
        is_fast = self.clock.monotonic() - sent_at < self._client.request_timeout / 8
        await self._apply(response)
        if self._draft.is_exact:
            self._confirmed = number
            self._publish(confirmed_at=sent_at)
            return
        if is_fast:
            self._draft.grow_after(response)
        await self._loading.pause_after_restart()

    async def _report_if_late(self) -> None:
        """Once a confirmation is late, let the client compare its member with the others."""
        while not self._loading.is_incomplete:  # another member would start the load again
            await self.clock.sleep(max(self.interval, _LATE_SECONDS_MIN))
            if (connection := self._client.current_connection) is not None:
                connection.check_member(self._loading.seconds)  # a move would cost as much again

    async def _poll(self) -> None:
        """Keep a long poll open, and send the confirmations that become due, until the cursor moves."""
        cursor = self._draft.cursor
        request = self._draft.request(_POLL_SECONDS)
        polled: list[rpc.TableKeysResponse | None] = []

        async def poll() -> None:
            try:
                polled.append(await self._send(request))
            except TercetError:
                # Only the error of a confirmation counts. A member that is behind may lack a new grant.
                polled.append(None)
            self._woken.set()

        async with in_background(poll):
            while not polled and self._draft.cursor == cursor:
                await self._wait_until_due(self.interval - self.age())
                if not polled and self._is_due():
                    await self._confirm()
        if self._draft.cursor == cursor:
            await self._handle_poll(*polled)

    async def _handle_poll(self, response: rpc.TableKeysResponse | None) -> None:
        """Apply the response to a long poll, and pause. None: the poll has failed."""
        if response is None:
            await self._wait_until_due(min(self._poll_backoff.next_delay(), self.interval - self.age()))
            self._draft.is_exact = False  # so the next request is a confirmation
        elif response.is_first_page:  # it may come from another member, which is behind the published state
            self._draft.is_exact = False
        else:
            self._poll_backoff.reset()
            await self._apply(response)
            if self._draft.is_exact:
                self._publish(confirmed_at=self.published.confirmed_at)
                await self._wait_until_due(_GATHER_PAUSE_SECONDS)

    async def _wait_until_due(self, seconds: float) -> None:
        """Wait for ``seconds``, unless ``latest`` is called or the long poll ends."""
        self._woken = trio.Event()
        if self._needed <= max(self._confirmed, self._failed):
            with self.clock.timeout(seconds):
                await self._woken.wait()

    async def _apply(self, response: rpc.TableKeysResponse) -> None:
        await self._draft.apply(response)
        self._error = None
        self._loading.record(response)
        if response.is_first_page and self._loading.count > 1:
            self._client.metrics.total("tercet_mirror_reloads_total", table=self._config.name).value += 1

    def _publish(self, confirmed_at: float) -> None:
        if self.is_running:  # ``stop`` may be called while a response is waiting for this task
            self.published = Published(self._draft.state(), confirmed_at)
        self._readers.unpark_all()

    def _record_error(self, error: TercetError) -> None:
        self._error = error
        self._failed = self._sent
        self._draft.is_exact = False  # so the next request is a confirmation
        self._draft.page_bytes = PAGE_BYTES_MIN
        if is_misconfigured(error):
            self._drop_copy()
        self._readers.unpark_all()

    def _drop_copy(self) -> None:
        self.published = _NOTHING
        self._draft = Draft(self._config)
        self._readers.unpark_all()


def _is_rejection(error: TercetError | None) -> bool:
    """Return whether a retry cannot succeed until a person changes a permission or an endpoint."""
    if isinstance(error, RpcRejected):
        return error.code == Status.UNIMPLEMENTED or is_misconfigured(error)
    return isinstance(error, ClusterMismatch)
