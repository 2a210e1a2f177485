"""Range reads, and keyset pagination: each page starts after the last key, at the first page's revision."""

from __future__ import annotations

from typing import AnyStr, Generic

import trio

from ..rpc.client import RpcClient
from ..rpc.encoding import encode, span_of
from ..rpc.values import Get
from .values import Listing


async def read_range(
    client: RpcClient,
    key: AnyStr | None,
    prefix: AnyStr | None,
    limit: int,
    revision: int,
    after: AnyStr | None,
    serializable: bool,
) -> Listing[AnyStr]:
    """Read one page; see ``Client.range``."""
    (start, end), read = span_of(key, prefix)
    if limit < 0 or revision < 0:
        raise ValueError(f"limit and revision must be >= 0, got {limit} and {revision}")
    if after is not None:
        if prefix is None:
            raise TypeError("after=... continues a listing: pass prefix=... instead of a key")
        start = max(start, encode(after) + b"\0")  # the lowest key above ``after``
    get = Get(start, end, serializable=serializable, revision=revision, limit=limit)
    header, rows, _count, more = await client.get_rows(get, read)
    return Listing(rows, revision or header.revision, more)


class Pages(Generic[AnyStr]):
    """An async iterator over the pages of a prefix; see ``Client.pages``."""

    def __init__(
        self, client: RpcClient, prefix: AnyStr, size: int, revision: int, serializable: bool
    ) -> None:
        if size < 1:
            raise ValueError(f"size must be at least 1, got {size}")
        self._client = client
        self._prefix: AnyStr = prefix
        self._size = size
        self._serializable = serializable
        self._revision = revision
        self._after: AnyStr | None = None
        self._more = True
        self._stepping = trio.Lock()  # concurrent steps take turns

    def __aiter__(self) -> Pages[AnyStr]:
        return self

    async def __anext__(self) -> Listing[AnyStr]:
        async with self._stepping:
            if not self._more:
                raise StopAsyncIteration
            page = await read_range(
                self._client, None, self._prefix, self._size, self._revision, self._after, self._serializable
            )
            self._revision = page.revision
            self._more = page.more
            self._after = page[-1].key if page else None
            return page
