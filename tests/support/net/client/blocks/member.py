"""A real member in a thread of the test, and what it holds for the client under test."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from threading import Thread
from typing import Any, TypeVar

import anyio
import outcome
import trio

import tercet
from tercet.jepsen_like.real.port_reservation import held_ports

T = TypeVar("T")

#: The bound of every wait, in seconds. Only a failing test waits so long.
BOUND = 10.0
#: The TTL of all leases, in seconds. No lease expires during a test, so an expiry cannot hide a leak.
TTL = 600
#: The lease of the rival, which is another contender for the block's lock or barrier.
RIVAL_LEASE = 1
RIVAL_KEY = b"block/1"


@dataclass
class Ticked:
    """The event of ``Ticker``."""


class Ticker(tercet.StateMachine):
    """A state machine for subscriptions, workers and mirrors."""

    rows: tercet.Table[int, str]
    jobs: tercet.JobTable[int, str] = tercet.job_options(backoff=0)

    @tercet.command
    def replace_job(self) -> None:
        self.jobs.discard(1)
        self.jobs.add(1, "")

    @tercet.command
    def tick(self) -> None:
        self.emit(Ticked())


class Clock:
    """An instance for ``serve`` and for streams."""

    @tercet.remote
    async def ticks(self) -> AsyncIterator[int]:
        yield 1
        await anyio.Event().wait()


@contextmanager
def member_options(directory: Path) -> Iterator[dict[str, Any]]:
    """Yield the arguments of ``tercet.member`` for a single member on free ports."""
    with ExitStack() as held:
        client_port, peer_port = held_ports(2, held)
        yield {
            "data_dir": str(directory),
            "initial_cluster": f"default=http://127.0.0.1:{peer_port}",
            "listen_client_urls": f"http://127.0.0.1:{client_port}",
            "unsafe_no_fsync": True,
            "auto_compaction_retention": "0",  # a watch starts at revision 1, however long the tests take
            "log_level": "error",
            "timeout": 60,
        }


class Member:
    """A context manager that runs the member. Its methods block, and any other thread can call them."""

    def __init__(self, options: dict[str, Any]) -> None:
        self.url: str = options["listen_client_urls"]
        self._options = options
        self._thread = Thread(target=trio.run, args=[self._run], name="member")
        self._started: Future[trio.lowlevel.TrioToken] = Future()

    def __enter__(self) -> Member:
        self._thread.start()
        self._token = self._started.result(60)
        return self

    def __exit__(self, *_: object) -> None:
        self._token.run_sync_soon(self._nursery.cancel_scope.cancel)
        self._thread.join()

    def leases(self) -> list[int]:
        """Return the leases of the client under test."""
        return [lease for lease in self._call(self._rpc.leases) if lease != RIVAL_LEASE]

    def keys(self) -> list[bytes]:
        """Return the keys that are attached to a lease of the client under test."""
        rows = self._call(lambda: self._db.range(prefix=b""))
        return [row.key for row in rows if row.lease not in (0, RIVAL_LEASE)]

    def watch_streams(self) -> int:
        """Return the number of open watch streams."""
        return len(self._rpc._methods.watch.hub.streams)

    def add_job(self) -> None:
        """Put a job into the queue "jobs", unless it has one."""
        queue = self._db.queue("jobs")
        if not self._call(queue.size):
            self._call(lambda: queue.put("job"))

    def replace_table_job(self) -> None:
        """Give ``Ticker.jobs`` one job that has had no attempt."""
        self._call(lambda: self._db.call(Ticker.replace_job))

    def revoke_leases(self) -> bool:
        """Revoke the leases of the client under test. Return whether it had one."""
        return any([self._revoke(lease) for lease in self.leases()])  # noqa: C419 - revoke all of them

    @contextmanager
    def rival(self, may_leave: Callable[[], bool]) -> Iterator[None]:
        """Add the rival. It leaves when the client waits for it alone, and ``may_leave`` returns True."""
        scope = trio.CancelScope()

        async def leave() -> None:
            with scope:
                while not (self.watch_streams() and may_leave()):  # noqa: ASYNC110
                    await trio.sleep(0.001)
                await self._rpc.delete(RIVAL_KEY)

        async def arrive() -> None:
            await self._rpc.lease_grant(TTL, lease_id=RIVAL_LEASE)
            await self._rpc.put(RIVAL_KEY, b"", lease=RIVAL_LEASE)
            self._nursery.start_soon(leave)

        self._call(arrive)
        try:
            yield
        finally:
            self._token.run_sync_soon(scope.cancel)
            self._revoke(RIVAL_LEASE)

    def _revoke(self, lease: int) -> bool:
        with suppress(tercet.Rejected):  # the client has just revoked it
            self._call(lambda: self._rpc.lease_revoke(lease))
            return True
        return False

    def _call(self, function: Callable[[], Awaitable[T]]) -> T:
        """Run an async function on the member's loop. Unlike ``trio.from_thread``, it works on Trio too."""
        result: Future[outcome.Outcome[T]] = Future()

        async def run() -> None:
            result.set_result(await outcome.acapture(function))

        self._token.run_sync_soon(self._nursery.start_soon, run)
        return result.result(60).unwrap()

    async def _run(self) -> None:
        member = tercet.member(machines=[Ticker], **self._options)
        async with member as self._db, trio.open_nursery() as self._nursery:
            self._rpc: Any = self._db._client
            await self._db.call(Ticker.tick)
            self._started.set_result(trio.lowlevel.current_trio_token())
            await trio.sleep_forever()
