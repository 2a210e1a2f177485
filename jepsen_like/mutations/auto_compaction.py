"""Planted bugs related to automatic compaction."""

from __future__ import annotations

from contextlib import AbstractContextManager

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.background.compactor import Compactor
from tercet.net.client.rpc.watch import Watch

from .mutation import Mutation, replaced

_compact = Compactor.compact
_raise_cancelled = Watch._raise_cancelled


async def _compact_to_the_newest(self: Compactor, revision: int) -> bool:
    return await _compact(self, self._replica.machine.revision)


def _auto_compaction_ignores_retention() -> AbstractContextManager[None]:
    return replaced(Compactor, "compact", _compact_to_the_newest)


def _resume_after_compaction(self: Watch, response: rpc.WatchResponse) -> None:
    if not response.compact_revision:
        _raise_cancelled(self, response)
    self.close_stream()
    self.next_revision = response.compact_revision


def _watch_skips_compacted() -> AbstractContextManager[None]:
    return replaced(Watch, "_raise_cancelled", _resume_after_compaction)


MUTATIONS = (
    Mutation(
        "auto-compaction-ignores-retention",
        "hypothetical",
        "Automatic compaction compacts to the current revision and ignores the retention period.",
        "automatic compaction, and a read at a recent revision",
        _auto_compaction_ignores_retention,
        world="simulated",
    ),
    Mutation(
        "watch-skips-compacted",
        "hypothetical",
        "A watch whose start revision was compacted silently resumes at the compaction revision.",
        "automatic compaction, and a watch from an older revision",
        _watch_skips_compacted,
        world="simulated",
    ),
)
