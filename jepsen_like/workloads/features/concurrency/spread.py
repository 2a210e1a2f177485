"""Nodes enter and leave a ``spread`` block. Each task is checked like the holder of a lock."""

from __future__ import annotations

import logging
from collections import Counter
from contextlib import suppress
from typing import Final

import trio

from tercet.core.errors import Rejected, TercetError
from tercet.net.client.recipes.mutex import LockHandle
from tercet.net.client.recipes.spread.runner import LOGGER

from ...workload import feature_workload
from ..base import FeatureClient
from ..client_group import ClientGroup, Follower, open_group
from .lock import check_hold

_TTL: Final = 3
_FAILING_KEY: Final = "fails"  # its task always raises
_KEYS: Final = ("a", _FAILING_KEY, "y", "z")
_CLEANUP_SECONDS: Final = 0.1
_SILENT_LOGGER: Final = logging.Logger("silent", logging.CRITICAL)


@feature_workload(
    "spread",
    checks="one task for each key",
    gateway=False,
    pause_ms=800,
    summary="The keys of `spread` are divided evenly, and their tasks pass the checks of `lock`.",
)
async def run_spread(feature: FeatureClient) -> None:
    """Check a new block with two nodes."""
    LOGGER.set(_SILENT_LOGGER)
    async with open_group(feature, size=2) as group:
        await _SpreadModel(group).run()


class _SpreadModel:
    """After each step, the nodes must eventually have equal shares, and each key a task on its owner."""

    def __init__(self, group: ClientGroup) -> None:
        self.group = group
        self.feature = group.feature
        self.name = self.feature.name()
        self.nodes = dict(zip(("stays", "leaves"), group.participants, strict=True))
        self.running: list[tuple[str, str]] = []  # the key and the node of each task
        self.may_leave = trio.Event()

    async def run(self) -> None:
        """Let a second node join, sometimes lose its lease, and leave."""
        group = self.group
        db = self.nodes["stays"].db
        async with db.spread(self.name, _KEYS, self._run_task, "stays", ttl=_TTL, node="stays") as work:
            self.follower = Follower(group, work.changes(), lambda placement: None)
            await self._wait_for_shares(stays=4)
            group.start(self._run_second_node)
            await self._wait_for_shares(stays=2, leaves=2)
            if self.feature.rng.random() < 0.3:
                with self.nodes["leaves"].proxy.offline():
                    await self._wait_for_shares(stays=4)
                await self._wait_for_shares(stays=2, leaves=2)
            async with group.disturbing(self.nodes["stays"]):
                self.may_leave.set()
                await group.pause()
            await self._wait_for_shares(stays=4)
            placement = await work.placement()
            self.feature.check(
                set(placement.owners.values()) <= set(placement.nodes), f"an owner is no node: {placement}"
            )
        self.feature.check_equal("the tasks after the block", self.running, [])

    async def _run_second_node(self) -> None:
        db = self.nodes["leaves"].db
        async with db.spread(self.name, _KEYS, self._run_task, "leaves", ttl=_TTL, node="leaves"):
            await self.may_leave.wait()

    async def _wait_for_shares(self, **shares: int) -> None:
        def is_settled(owners: dict[str, str]) -> bool:
            expected = [(key, node) for key, node in owners.items() if key != _FAILING_KEY]
            # The failing key moves from node to node, and its place in the shares stays vacant.
            owned = Counter(node for _, node in expected)
            is_even = owned <= Counter(shares) and owned.total() == len(_KEYS) - 1
            return is_even and sorted(self.running) == expected

        what = f"the shares {shares} of {self.name}, with one task for each key"
        await self.follower.until(what, lambda placement: is_settled(placement.owners))

    async def _run_task(self, node: str, key: str, held: LockHandle) -> None:
        if key == _FAILING_KEY:
            raise Rejected("this task always fails")

        async def work(_seconds: float) -> None:
            try:
                await trio.sleep_forever()
            finally:
                with trio.CancelScope(shield=True):
                    await self.feature.clock.sleep(min(_CLEANUP_SECONDS, held.lease.remaining))

        db = self.nodes[node].db
        self.running.append((key, node))
        try:
            with self.group.collecting_errors(), suppress(TercetError):
                await check_hold(self.feature, db, f"{self.name}/{key}", "lock", held, "db.spread()", work)
            await trio.sleep_forever()  # a restart would look like a second acquisition with the same token
        finally:
            self.running.remove((key, node))
