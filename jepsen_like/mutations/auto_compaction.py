"""Planted bugs of members that forget the past by themselves: auto-compaction-ignores-retention and
watch-skips-compacted of the bug zoo."""

from __future__ import annotations

from contextlib import AbstractContextManager

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.background.compactor import Compactor
from tercet.net.client.rpc.watch import Watch

from .mutation import Mutation, replaced

__all__ = ["MUTATIONS"]

_compact = Compactor._compact
_refused = Watch._refused


async def _compact_to_the_newest(self: Compactor, revision: int) -> bool:
    return await _compact(self, self._member.machine.revision)


def _b40() -> AbstractContextManager[None]:
    return replaced(Compactor, "_compact", _compact_to_the_newest)


def _go_on_behind(self: Watch, answer: rpc.WatchResponse) -> None:
    if not answer.compact_revision:
        _refused(self, answer)
    self._end()
    self.next_revision = answer.compact_revision


def _b41() -> AbstractContextManager[None]:
    return replaced(Watch, "_refused", _go_on_behind)


MUTATIONS = (
    Mutation(
        "auto-compaction-ignores-retention",
        "a slip",
        "Automatic compaction forgets all up to now, not what is older than the retention.",
        "automatic compaction, and a read of what was there a moment ago",
        _b40,
        world="simulated",
    ),
    Mutation(
        "watch-skips-compacted",
        "a slip",
        "A watch whose past is compacted goes on with what is left, and says nothing of it.",
        "automatic compaction, and a watch from before",
        _b41,
        world="simulated",
    ),
)
