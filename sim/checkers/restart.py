"""A member is what it would be if it started now: its memory is compared with what its disk makes of it.

What is wrong on a disk shows in a member's next life only, and in the end (``sim.checkers.convergence``) it
has often been written anew. So now and then, when a commit has brought all that is applied to disk, the
member of a start is built beside the living one, and both must hold the same.

What a member has worked out once and kept is on no disk: a newborn works it out again. So whenever users or
roles have changed, each user is tried on every range that was ever granted, by the living store and by one
that has just read the same rows.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import product
from typing import Final

from tercet.core.auth.store import AuthStore
from tercet.core.backend_schema import load_machine
from tercet.core.errors import TercetError
from tercet.core.machine import Machine
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Applied
from tercet.net.node.node import Node

__all__ = ["EVERY_SECONDS", "RestartChecker"]

#: Of virtual time, between two looks at a member's disk.
EVERY_SECONDS: Final = 0.5
_SPANS_MAX: Final = 16  # ranges that users are tried with, the newest
_KINDS: Final = {0: "read", 1: "write"}


def _dicts(machine: Machine) -> dict[str, list[object]]:
    """The keys of each dict in users' machines, in their order, which rows alone do not tell."""
    custom = machine.custom
    return {
        f"{name}.{table}": list(custom._state(name).load(table))
        for name, definition in custom.definitions.items()
        for table in definition.tables
    }


class RestartChecker:
    """A ``cluster.StepListener``; the first difference counts (``broken``).

    Args:
        node_of: gives what started last on a host, None before anything has.
        now: virtual seconds.
    """

    def __init__(self, node_of: Callable[[str], Node | None], now: Callable[[], float]) -> None:
        self.broken = ""
        self.compared = 0
        self._node_of, self._now = node_of, now
        self._known: dict[str, Node] = {}
        self._due: dict[str, float] = {}
        self._revisions: dict[str, int] = {}  # of users and roles, as last seen
        self._spans: dict[tuple[bytes, bytes], None] = {}  # that some role has had

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        if type(event) is not Applied:
            return
        node = self._node_of(name)
        if node is None:
            return
        if node is not self._known.get(name) and node.keeper is not None:
            self._known[name] = node
            node.keeper.on_commit.append(partial(self._look, name, node))
        auth = node.machine.auth
        if self._revisions.get(name) != auth.revision:
            self._revisions[name] = auth.revision
            self._try_users(name, auth)

    def _look(self, name: str, node: Node) -> None:
        """A commit has ended."""
        keeper, machine = node.keeper, node.machine
        if self.broken or keeper is None or self._now() < self._due.get(name, 0.0):
            return
        if keeper.meta.index != machine.applied_index or machine.scrubbing or node.applies_in_steps:
            return
        self._due[name] = self._now() + EVERY_SECONDS
        try:
            newborn = load_machine(keeper.backend, machine.custom.definitions.values()).machine
            resident, own = newborn.store.resident, machine.store.resident
            resident.fetch, resident.fetch_all = own.fetch, own.fetch_all
            same = newborn.digest() == machine.digest() and _dicts(newborn) == _dicts(machine)
        except (TercetError, OSError):
            return  # its disk fails: the member will find out by itself
        self.compared += 1
        if not same:
            place = f"at entry {machine.applied_index}"
            self.broken = f"data differ: {name} does not hold {place} what its disk has"

    def _try_users(self, name: str, auth: AuthStore) -> None:
        for role in auth.roles.values():
            for one in role.permissions:
                self._spans.pop((one.key, one.range_end), None)
                self._spans[one.key, one.range_end] = None
        newborn = AuthStore(lambda *_: None)
        load = newborn.loaders()
        for bucket, key, value in auth.rows():
            load[bucket](key, value)
        for user, span, kind in product(auth.users, list(self._spans)[-_SPANS_MAX:], _KINDS):
            lives, begins = (one.permits(user, *span, kind) for one in (auth, newborn))
            if lives != begins and not self.broken:
                what = f"{name} lets {user!r} {_KINDS[kind]} {span}: {lives}, after a start {begins}"
                self.broken = f"data differ: {what}"
