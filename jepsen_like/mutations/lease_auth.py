"""Planted bugs in leases and authentication."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from tercet.core.auth.store import AuthStore
from tercet.core.command import Handled
from tercet.core.lease.commands import LeaseCommands
from tercet.core.lease.lessor import Lessor
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.net.background.lease_expiry import LeaseExpirer

from .mutation import Mutation, replaced

_loaders = AuthStore.loaders
_follow_role = LeaseExpirer._sync_role


def _loaders_that_disable_auth(self: AuthStore) -> dict[str, Callable[[bytes, bytes], None]]:
    """Return loaders that turn authentication off after each row that they load."""
    loaders = _loaders(self)

    def wrapped(load: Callable[[bytes, bytes], None]) -> Callable[[bytes, bytes], None]:
        def row(key: bytes, value: bytes) -> None:
            load(key, value)
            self.enabled = False

        return row

    return {bucket: wrapped(load) for bucket, load in loaders.items()}


def _auth_off_after_restart() -> AbstractContextManager[None]:
    return replaced(AuthStore, "loaders", _loaders_that_disable_auth)


def _expire_in_any_term(self: LeaseCommands, payload: bytes) -> Handled:
    return self._revoke_lease(internal.LeaseExpire.FromString(payload).ID)


def _never_step_down(self: LeaseExpirer) -> None:
    if self._replica.is_leader or not self._tracked_term:
        _follow_role(self)


@contextmanager
def _deposed_leader_expires_leases() -> Iterator[None]:
    with (
        replaced(LeaseCommands, "_expire", _expire_in_any_term),
        replaced(LeaseExpirer, "_sync_role", _never_step_down),
    ):
        yield


def _checkpoint_nothing(self: Lessor, lease_id: int, remaining: int) -> None:
    """Discard the lease's remaining TTL."""


def _lease_checkpoint_lost() -> AbstractContextManager[None]:
    return replaced(Lessor, "checkpoint", _checkpoint_nothing)


MUTATIONS = (
    Mutation(
        "auth-off-after-restart",
        "etcd 14571",
        "A member that restarts from disk treats authentication as disabled.",
        "auth enabled, a restart, and an unauthenticated request to that member",
        _auth_off_after_restart,
        world="simulated",
    ),
    Mutation(
        "deposed-leader-expires-leases",
        "etcd 12528, 15247",
        "A deposed leader keeps expiring leases, and its expirations are applied in any term.",
        "a leader change, and renewals at the new leader",
        _deposed_leader_expires_leases,
        world="simulated",
    ),
    Mutation(
        "lease-checkpoint-lost",
        "etcd 20273",
        "Lease checkpoints are discarded, so every new leader resets each lease to its full TTL.",
        "leader changes at intervals shorter than the lease's TTL",
        _lease_checkpoint_lost,
        world="simulated",
    ),
)
