"""Planted bugs related to automatic compaction."""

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
        "hypothetical",
        "Automatic compaction compacts to the current revision and ignores the retention period.",
        "automatic compaction, and a read at a recent revision",
        _b40,
        world="simulated",
    ),
    Mutation(
        "watch-skips-compacted",
        "hypothetical",
        "A watch whose start revision was compacted silently resumes at the compaction revision.",
        "automatic compaction, and a watch from an older revision",
        _b41,
        world="simulated",
    ),
)
