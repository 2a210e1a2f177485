"""Restart checker: a member's in-memory state must equal the state that it would load from disk.

Bad data on disk shows only after a restart, and is often overwritten before the final convergence check
(``sim.checkers.convergence``). So periodically, after a commit has persisted all applied entries, this loads
a second state machine from the backend and compares it with the live one.

Caches are not persisted, and a restarted member rebuilds them. Whenever users or roles change, each user's
permissions on previously granted ranges are therefore compared between the live auth store and a freshly
loaded one.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import product
from typing import Final

from tercet.core.auth.store import AuthStore
from tercet.core.backend_schema import load_machine
from tercet.core.errors import TercetError
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Applied
from tercet.net.parts import MemberParts

from ..violation import Checker, Violation
from .state_diff import describe_difference

__all__ = ["INTERVAL_SECONDS", "RestartChecker"]

#: Minimum virtual time between two checks of a member's disk.
INTERVAL_SECONDS: Final = 0.5
_SPANS_MAX: Final = 16  # number of most recently granted ranges to check
_KINDS: Final = {0: "read", 1: "write"}


class RestartChecker:
    """A ``cluster.StepListener``. ``violation`` describes the first difference.

    Args:
        parts_of: Returns the member that started last on a host, or None before the first start.
        now: Returns virtual time in seconds.
    """

    def __init__(self, parts_of: Callable[[str], MemberParts | None], now: Callable[[], float]) -> None:
        self.violation: Violation | None = None
        self.compared = 0
        self._parts_of, self._now = parts_of, now
        self._known: dict[str, MemberParts] = {}
        self._due: dict[str, float] = {}
        self._revisions: dict[str, int] = {}  # last seen auth revision, by host
        self._spans: dict[tuple[bytes, bytes], None] = {}  # ranges ever granted to a role

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        if type(event) is not Applied:
            return
        parts = self._parts_of(name)
        if parts is None:
            return
        if parts is not self._known.get(name):
            self._known[name] = parts
            parts.committer.on_commit.append(partial(self._compare_with_disk, name, parts))
        auth = parts.node.machine.auth
        if self._revisions.get(name) != auth.revision:
            self._revisions[name] = auth.revision
            self._compare_permissions(name, auth)

    def _compare_with_disk(self, name: str, parts: MemberParts) -> None:
        """Compare memory with disk after a backend commit."""
        committer, node, machine = parts.committer, parts.node, parts.node.machine
        if self.violation or self._now() < self._due.get(name, 0.0):
            return
        if committer.meta.index != machine.applied_index or machine.purging or node.applies_in_steps:
            return
        self._due[name] = self._now() + INTERVAL_SECONDS
        try:
            reloaded = load_machine(committer.backend).machine
            resident, own = reloaded.store.value_cache, machine.store.value_cache
            resident.fetch, resident.fetch_all = own.fetch, own.fetch_all
            machines = {name: machine, "its disk": reloaded}
            snapshots = {where: one.snapshot() for where, one in machines.items()}
        except (TercetError, OSError):
            return  # a disk fault, which the member will detect itself
        self.compared += 1
        if len(set(snapshots.values())) > 1:
            place = f"at entry {machine.applied_index}: {describe_difference(snapshots)}"
            self.violation = Violation(Checker.DIVERGENCE, "memory equals disk", place, name)

    def _compare_permissions(self, name: str, auth: AuthStore) -> None:
        for role in auth.roles.values():
            for one in role.permissions:
                self._spans.pop((one.key, one.range_end), None)
                self._spans[one.key, one.range_end] = None
        reloaded = AuthStore(lambda *_: None)
        load = reloaded.loaders()
        for bucket, key, value in auth.rows():
            load[bucket](key, value)
        for user, span, kind in product(auth.users, list(self._spans)[-_SPANS_MAX:], _KINDS):
            allowed_live, allowed_reloaded = (one.permits(user, *span, kind) for one in (auth, reloaded))
            if allowed_live != allowed_reloaded and not self.violation:
                what = (
                    f"{name} lets {user!r} {_KINDS[kind]} {span}: {allowed_live}, but after a "
                    f"restart: {allowed_reloaded}"
                )
                self.violation = Violation(Checker.DIVERGENCE, "permission cache", what, name)
