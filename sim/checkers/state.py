"""State and snapshot checker: a member's memory equals a replay of the log, however it reached its index.

The final convergence check misses a difference that an overwrite or a later snapshot has erased. So all state
is compared periodically, after a start, and in the step that installs a snapshot. Rows that an abandoned
transfer has left in the staging backend show in the next installation.

Two kinds of derived state outlive the state machine that a snapshot replaces. A member may forget tokens, but
must accept none that the log has invalidated. A watcher must continue where it was. No event announces the
changes in a snapshot, so the member must forget its tokens, and wake the tasks that wait for keys or
permissions.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final

from tercet.core.auth.tokens import SimpleTokens, TokenEvent
from tercet.core.errors import Corruption
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Applied
from tercet.net.replica.replica import Replica
from tercet.net.server.auth.tokens import SimpleProvider
from tercet.net.server.services import Services
from tercet.net.server.services.key_waiters import KeyWaiter
from tercet.net.server.services.watcher import Watcher

from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation
from ..world.world import SimWorld
from .components import watch_of
from .replay import REFERENCE, Replay, Reporter
from .state_diff import find_difference
from .state_dump import dump

_INTERVAL: Final = 64  # entries between two comparisons of a member
_CHECKER_WAITER: Final = 0  # a number that ``KeyWaiters`` gives to no task
_STAND_IN_TOKEN: Final = (b"checker", 0)  # a digest and an index that no entry issues
_SAME_STATE: Final = "same state at an index"
_SNAPSHOT: Final = "snapshot equals log"


class _Member:
    """One process of a member."""

    def __init__(self, name: str, replica: Replica, services: Services, is_alive: Callable[[], bool]) -> None:
        self.name = name
        self.replica = replica
        self.services = services
        self.is_alive = is_alive
        self.next_index = 0  # to compare
        self.auth_revision = 0  # at the last comparison
        self.positions: dict[Watcher, int] = {}  # the first unsent revisions, before a snapshot


class StateChecker:
    """A ``cluster.StepListener``. ``replay`` reports differences of the state, and ``violation`` the rest."""

    def __init__(self, sim: SimWorld, replay: Replay) -> None:
        self.violation: Violation | None = None
        self._sim = sim
        self._replay = replay
        self._members: dict[str, _Member] = {}

    def attach(self, name: str, replica: Replica, services: Services, is_alive: Callable[[], bool]) -> None:
        """Observe a member that has just started."""
        member = self._members[name] = _Member(name, replica, services, is_alive)
        replica.on_installed.insert(0, partial(self._prepare_for_snapshot, member))
        replica.on_installed.append(partial(self._on_installed, member))

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """Copy a member's whole state every ``_INTERVAL`` entries, and its auth store after each change."""
        if type(event) is not Applied:
            return
        member = self._members.get(name)
        if member is None or not member.is_alive() or member.replica.applies_in_steps or state.installing:
            return
        if event.index >= member.next_index:
            self._expect_state(member, _SAME_STATE)
        elif member.replica.machine.auth.revision != member.auth_revision:
            # This cannot wait, because the next change of the auth store would clear a stale cache.
            self._expect_auth(member, _SAME_STATE)

    def _reporter(self, member: _Member, rule: str) -> Reporter:
        """Return a function that dates a discrepancy now, although the replay finds it after the run."""
        now = self._sim.now
        causes = (ObjectId.component(Component.SNAPSHOTS),) if rule == _SNAPSHOT else ()

        def report(discrepancy: Discrepancy) -> Violation:
            return discrepancy.with_objects(*causes).violation(Checker.DIVERGENCE, rule, member.name, now)

        return report

    def _report(self, member: _Member, rule: str, detail: str, *objects: ObjectId) -> None:
        self.violation = self.violation or self._reporter(member, rule)(Discrepancy(detail, objects))

    def _expect_state(self, member: _Member, rule: str) -> None:
        """Copy a member's whole state now, for the replay to compare at the same index."""
        machine = member.replica.machine
        self._expect_auth(member, rule)
        if self._sim.host_of(member.name).disk.error_rate:
            return  # reading the values would draw errors that are meant for the member
        member.next_index = (machine.applied_index // _INTERVAL + 1) * _INTERVAL
        try:
            self._replay.expect_state(machine, member.name, member.name, self._reporter(member, rule))
        except Corruption as error:
            self._report(member, rule, str(error), ObjectId.component(Component.STORAGE))

    def _expect_auth(self, member: _Member, rule: str) -> None:
        """Copy a member's auth store and tokens now, for the replay to compare at the same index."""
        machine = member.replica.machine
        replay = self._replay
        name = member.name
        member.auth_revision = machine.auth.revision
        auth = dump(machine.auth)
        tokens = _tokens_of(member)

        def difference() -> Discrepancy | None:
            for (digest, index), (user, _) in tokens._tokens.items():
                if (digest, index) not in replay.tokens._tokens:
                    detail = f"it accepts the token of {user!r} from entry {index}, which is invalidated"
                    return Discrepancy(detail, (ObjectId.user(user), ObjectId.entry(index)))
            return find_difference({name: auth, REFERENCE: dump(replay.machine.auth)}, ".auth")

        replay.expect(machine.applied_index, difference, self._reporter(member, rule))

    def _prepare_for_snapshot(self, member: _Member, revision: int) -> None:
        """Record the watchers' positions at ``revision``, before any service learns of a new snapshot.

        Also add a waiter and a token of the checker's own. ``_on_installed`` checks that the services have
        woken that waiter and forgotten that token.
        """
        # Few installations coincide with a waiting Lock call, so the checker stands in for one.
        member.services._key_waiters._waiting[_CHECKER_WAITER] = KeyWaiter()
        _add_stand_in_token(member)
        member.positions = {
            watcher: _next_revision_of(watcher, revision) for watcher in member.services.watch.hub._watchers
        }

    def _on_installed(self, member: _Member, _: int) -> None:
        """Check the state after a snapshot, that it has woken all waiters, and that no watcher has moved."""
        services = member.services
        # Remove what ``_prepare_for_snapshot`` has added, even if nothing is checked.
        checker_waiter = services._key_waiters._waiting.pop(_CHECKER_WAITER)
        has_kept_token = _remove_stand_in_token(member)
        if not member.is_alive():
            return
        self._expect_state(member, _SNAPSHOT)
        if not checker_waiter.woken.is_set():
            detail = "the snapshot does not wake the Lock and Election calls that wait for a key"
            self._report(member, _SNAPSHOT, detail)
        if has_kept_token:
            detail = "it keeps the tokens from before the snapshot, which may have invalidated them"
            self._report(member, _SNAPSHOT, detail, ObjectId.component(Component.AUTH))
        if services.authenticator._last_version != member.replica.machine.auth.active_revision:
            detail = "the snapshot does not wake the streams that wait for a change of permissions"
            self._report(member, _SNAPSHOT, detail, ObjectId.component(Component.AUTH))
        for watcher, before in member.positions.items():
            after = _next_revision_of(watcher, member.replica.machine.revision)
            if after != before:
                detail = f"a watch of {watcher.start!r} continues at revision {after} instead of {before}"
                watch = watch_of(watcher)
                self._report(member, _SNAPSHOT, detail, watch, ObjectId.component(Component.WATCHES))


def _next_revision_of(watcher: Watcher, revision: int) -> int:
    """Return the next revision that a watcher can deliver, if the store is at ``revision``."""
    if watcher.pending:
        return watcher._pending[0].record.mod_revision
    return watcher.next_revision if watcher.lagging else max(watcher.next_revision, revision + 1)


def _add_stand_in_token(member: _Member) -> None:
    """Give a member a simple token of a user that its new snapshot lacks, as if that user had been deleted.

    Few installations skip an entry that invalidates a real token. Remove this one within the same step.
    """
    provider = member.services.authenticator._tokens
    if isinstance(provider, SimpleProvider):
        provider._tokens._tokens[_STAND_IN_TOKEN] = ("a deleted user", inf)


def _remove_stand_in_token(member: _Member) -> bool:
    """Undo ``_add_stand_in_token``. Return whether the member's next request would have found the token."""
    is_accepted = _STAND_IN_TOKEN in _tokens_of(member)._tokens
    provider = member.services.authenticator._tokens
    if isinstance(provider, SimpleProvider):
        provider._tokens._tokens.pop(_STAND_IN_TOKEN, None)
    return is_accepted


def _tokens_of(member: _Member) -> SimpleTokens:
    """Return a copy of the simple tokens that the member's next request would find."""
    provider = member.services.authenticator._tokens
    tokens = SimpleTokens(0.0)
    if isinstance(provider, SimpleProvider):
        # A request first applies the token events that the auth store has queued, so the copy does too.
        known = [TokenEvent(user, *key) for key, (user, _) in provider._tokens._tokens.items()]
        tokens.apply_events([*known, *member.replica.machine.auth._token_events], 0.0)
    return tokens
