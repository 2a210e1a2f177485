"""Planted bugs that affect only liveness: responses are correct, but work is delayed or memory leaks."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from tercet.core.rpc_errors import RpcError
from tercet.net.replica.pending import PendingProposals
from tercet.net.replica.read_index import Done
from tercet.net.replica.requests import Requests
from tercet.net.server.services.watch import WatchService
from tercet.net.server.services.watcher import Watcher

from .mutation import Mutation, replaced

_fail = PendingProposals.fail


def _fail_and_keep_bytes(self: PendingProposals, sequences: Iterable[int], error: RpcError) -> int:
    failed = [sequence for sequence in sequences if sequence in self]
    self.sizes.total += sum(self._proposals[sequence][2] for sequence in failed)
    return _fail(self, failed, error)


def _read_without_waking(self: Requests, done: Done, deadline: float | None = None) -> None:
    self.reads.enqueue(done, min(deadline or self._default_deadline, self._default_deadline))


def _keep_watchers(self: WatchService, watchers: list[Watcher]) -> None:
    pass


MUTATIONS = (
    Mutation(
        "failed-proposal-keeps-bytes",
        "liveness review",
        "A proposal that fails still counts against the limit on the bytes of pending proposals.",
        "a proposal that times out",
        partial(replaced, PendingProposals, "fail", _fail_and_keep_bytes),
        world="simulated",
    ),
    Mutation(
        "read-does-not-wake-node",
        "liveness review",
        "A linearizable read waits until another event wakes the Raft task.",
        "a read on a member that has nothing else to do",
        partial(replaced, Requests, "read_index", _read_without_waking),
        world="simulated",
    ),
    Mutation(
        "closed-stream-keeps-watchers",
        "liveness review",
        "The watchers of a closed stream stay registered.",
        "a client that disconnects without canceling its watches",
        partial(replaced, WatchService, "release", _keep_watchers),
        world="simulated",
    ),
)
