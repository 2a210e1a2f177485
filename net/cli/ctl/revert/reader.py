"""Read a prefix from the cluster in pages, and retry while the cluster is unavailable."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, TypeVar

from tercet.core import rpc_errors
from tercet.core.errors import OutcomeUnknown, TercetError
from tercet.core.rpc_errors import RpcError, Status
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.errors import ClusterMismatch, Compacted, WatchCancelled
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.client.rpc.values import GetResult

from ..errors import ERROR, Failure

#: The command gives up after this many request timeouts without progress.
OUTAGE_TIMEOUTS: Final = 6
RETRY_SECONDS: Final = 0.2
#: A range request cannot limit its response in bytes, so each page is sized by the values of the last one.
PAGE_BYTES: Final = 4 << 20
PAGE_KEYS_FIRST: Final = 8
PAGE_KEYS_MAX: Final = 1000

Result = TypeVar("Result")


def is_too_large(error: TercetError) -> bool:
    """Return whether the server or gRPC has rejected a message for its size."""
    if not isinstance(error, RpcError):
        return False
    size_errors = (rpc_errors.REQUEST_TOO_LARGE, rpc_errors.RESPONSE_EXCEEDS_MEMORY)
    return error in size_errors or "message larger than max" in error.message


def _is_transient(error: TercetError) -> bool:
    if isinstance(error, ClusterMismatch | Compacted | WatchCancelled) or is_too_large(error):
        return False
    if not isinstance(error, RpcError) or isinstance(error, OutcomeUnknown):
        return True
    return error.code == Status.UNAVAILABLE or error == rpc_errors.TOO_MANY_REQUESTS


class Outage:
    """The time limit for the attempts of one step, which starts now."""

    def __init__(self, client: RpcClient) -> None:
        self._clock = client.world.clock
        self._deadline = self._clock.monotonic() + OUTAGE_TIMEOUTS * client.request_timeout

    async def pause_or_raise(self, error: TercetError) -> None:
        """Pause before the next attempt. Raise ``error`` if it is permanent or the time is over."""
        if not _is_transient(error) or self._clock.monotonic() >= self._deadline:
            raise error
        await self._clock.sleep(RETRY_SECONDS)


class Reader:
    """Linearizable reads of one prefix. Every method may raise ``TercetError``."""

    def __init__(self, client: RpcClient, prefix: bytes) -> None:
        self._client = client
        self.start = prefix or b"\0"
        self.end = prefix_end(prefix)

    async def retry(self, request: Callable[[], Awaitable[Result]]) -> Result:
        """Return the result of an idempotent request, which is repeated during an outage."""
        outage = Outage(self._client)
        while True:
            try:
                return await request()
            except TercetError as error:
                await outage.pause_or_raise(error)

    async def revision(self) -> int:
        """Return the current revision of the cluster."""
        result = await self.retry(partial(self._client.get, self.start, count_only=True))
        return result.header.revision

    async def is_compacted(self, revision: int) -> bool:
        """Return whether a past revision can no longer be read."""
        try:
            await self.retry(partial(self._client.get, self.start, count_only=True, revision=revision))
        except RpcError as error:
            if error == rpc_errors.COMPACTED:
                return True
            raise
        return False

    async def oldest_revision(self) -> int:
        """Return the oldest revision that can be read. No response has it, so this is a binary search."""
        low = 1
        high = await self.revision()
        while low < high:
            middle = (low + high) // 2
            if await self.is_compacted(middle):
                low = middle + 1
            else:
                high = middle
        return low

    async def scan(self, revision: int, on_page: Callable[[GetResult], None]) -> None:
        """Pass the keys at ``revision`` to ``on_page`` in order. A page's ``count`` includes later pages.

        Raises:
            Failure: The revision was compacted before the last page.
        """
        start = self.start
        limit = PAGE_KEYS_FIRST
        while True:
            request = partial(self._client.get, start, range_end=self.end, revision=revision, limit=limit)
            try:
                page = await self.retry(request)
            except RpcError as error:
                if error == rpc_errors.COMPACTED:
                    raise Failure(
                        ERROR,
                        f"revision {revision} was compacted while it was being read; the oldest available "
                        f"revision is {await self.oldest_revision()}. Run the command again, with "
                        "--from-snapshot if it needs an older one",
                    ) from None
                # If the page was too large for one message, request half as many keys.
                if limit == 1 or not is_too_large(error):
                    raise
                limit //= 2
                continue
            on_page(page)
            if not page.more:
                return
            start = page.kvs[-1].key + b"\0"  # the smallest key after this page
            limit = _next_page_limit(page, limit)


def _next_page_limit(page: GetResult, limit: int) -> int:
    """Return a number of keys that aims at ``PAGE_BYTES``, but is at most twice the ``limit`` of ``page``."""
    page_bytes = sum(len(entry.key) + len(entry.value) for entry in page.kvs)
    keys_that_fit = limit * PAGE_BYTES // page_bytes
    return max(1, min(keys_that_fit, 2 * limit, PAGE_KEYS_MAX))
