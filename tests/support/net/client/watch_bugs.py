"""Planted bugs in how the client resumes a watch.

They need a restore from a backup, or a long idle period before a compaction. Campaigns only imitate these
(``workloads.features.client_api.streams``). The simulated tests of the client plant and detect the bugs.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from tercet.jepsen_like.mutations.mutation import Mutation, replaced
from tercet.net.client.keys.observe import Observer
from tercet.net.client.rpc.channel import Call, GrpcChannel
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.watch import Watch

_watch = RpcClient.watch


def _watch_without_progress(self: RpcClient, key: bytes, **options: Any) -> Watch:
    return _watch(self, key, **{**options, "track_progress": False})


def _no_progress() -> AbstractContextManager[None]:
    return replaced(RpcClient, "watch", _watch_without_progress)


async def _accept_any_revision(self: Watch, call: Call) -> None:
    self._revision_call = None


async def _change_across_reconnects(self: Observer[Any], revision: int, connection: GrpcChannel) -> None:
    start, end = self._span
    async with self._client.watch(start, range_end=end, start_revision=revision + 1) as watch:
        await watch.receive()


@contextmanager
def _ignores_restore() -> Iterator[None]:
    with (
        replaced(Watch, "_check_cluster", lambda *_: None),
        replaced(Watch, "_check_revision", _accept_any_revision),
        replaced(Watch, "_check_replay", lambda *_: None),
        replaced(Observer, "_wait_for_change", _change_across_reconnects),
    ):
        yield


NO_PROGRESS = Mutation(
    "watch-without-progress",
    "etcd 20262",
    "An idle watch receives no progress notifications, so it resumes from a compacted revision.",
    "an idle watch, writes to other keys, a compaction and a reconnect",
    _no_progress,
    world="simulated",
)
IGNORES_RESTORE = Mutation(
    "watch-ignores-restore",
    "etcd 14303",
    "Watches and views resume at their old revision on a cluster that was restored from a backup.",
    "a restore while a watch or a view is open",
    _ignores_restore,
    world="simulated",
)
