"""Discovery through v3 keys, as in etcd 3.6: ``--discovery-token TOKEN --discovery-endpoints URL,URL``.

Source: ``server/etcdserver/api/v3discovery`` of etcd.
"""

from __future__ import annotations

from contextlib import suppress

from ..client.rpc.client import RpcClient
from ..client.rpc.errors import Compacted
from ..client.rpc.prefix import prefix_end
from ..client.rpc.values import GetResult
from ..world import World
from .discovery_base import DiscoveryState, parse_size, with_retries
from .discovery_srv import DiscoveryFailed


class V3Discovery:
    """v3 discovery. ``/_etcd/registry/TOKEN`` holds ``_config/size`` and ``members/ID``."""

    def __init__(self, world: World, client: RpcClient, token: str) -> None:
        self._world = world
        self._client = client
        self._prefix = f"/_etcd/registry/{token}/".encode()
        self._members_prefix = self._prefix + b"members/"

    async def fetch(self) -> DiscoveryState:
        """Read the size, and as many members as that in the order of their registration."""

        async def attempt() -> GetResult:
            return await self._client.get(self._prefix, range_end=prefix_end(self._prefix))

        result = await with_retries(self._world, attempt)
        rows_by_key = {row.key: row for row in result.kvs}
        size_row = rows_by_key.get(self._prefix + b"_config/size")
        if size_row is None:
            raise DiscoveryFailed("discovery: size key not found")
        size = parse_size(size_row.value.decode(errors="replace"))
        rows = [row for row in result.kvs if row.key.startswith(self._members_prefix)]
        rows = sorted(rows, key=lambda row: row.create_revision)[:size]
        members = {
            row.key.removeprefix(self._members_prefix).decode(): row.value.decode().strip() for row in rows
        }
        return DiscoveryState(size, members, result.header.revision)

    async def register(self, own_id: str, pairs: str) -> None:
        """Put this member's key."""

        async def attempt() -> None:
            await self._client.put(self._members_prefix + own_id.encode(), pairs.encode())

        await with_retries(self._world, attempt)

    async def wait(self, state: DiscoveryState) -> None:
        """Watch the members' keys for the first change after ``state``."""

        async def attempt() -> None:
            end = prefix_end(self._members_prefix)
            members = self._client.watch(
                self._members_prefix, range_end=end, start_revision=state.revision + 1
            )
            with suppress(Compacted):  # the events are gone, so let the caller fetch the state again
                async with members as watch:
                    await watch.receive()

        await with_retries(self._world, attempt, is_watch=True)
