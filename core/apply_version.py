"""The apply version: the replicated number that selects what log entries do.

Members that apply one entry differently diverge without an error. Every change to the effect or the result of
an entry therefore gets a new apply version, and a build keeps the behavior of each version that it supports.
Once every member supports a newer one, the leader (``net.background.apply_version``) appends an
``APPLY_VERSION`` entry, and all later entries are applied under that version. The version never decreases.
It is independent of the etcd version in ``core.versions``.

A new cluster gets ``BASELINE`` from its first leader, through such an entry. ``INITIAL`` cannot rise instead:
stored logs begin under it, and founders of two builds each write their first entries without the other.

CONTRIBUTING.md has the procedure for adding a version.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from .command import Command
from .errors import CannotApply, Corruption
from .members import Members
from .mvcc.record import Delta
from .rpc_errors import RpcRejected, Status, undecodable

#: The version of an empty log, and of data imported from etcd.
INITIAL: Final = 4
#: The newest version of the latest release. Every build that may share a cluster with this one supports it.
BASELINE: Final = 13
#: With auth, the permissions of a job table protect the leases of its workers (``lease.workers``).
GUARDED_WORKERS: Final = 11
#: A restored or recovered node raises its revision (``core.revision_raise``).
RAISED_REVISION: Final = 11
#: The removal of a member stores whether it is a repair (``members.RemovalReason``).
REMOVAL_REASONS: Final = 11
#: The numbers of events skip those that a restore, an import or a deletion has undone (``EVENT_FLOORS``).
#: A snapshot also records its time, which a restore compares with its clock.
RAISED_EVENTS: Final = 12
#: A logout revokes one simple token.
LOGOUTS: Final = 13
#: The versions that this build can apply. Only those on which code branches have a name.
#: The others only keep older builds out of a cluster, because those lack a feature that this build has at
#: every version: batched commands with ``idempotency_key`` or ``held`` (5), job tables (6), the check of
#: stored enums (7), the rows of job controls (8), the sum of a backend's checksums (9), the leader's notice
#: to a follower that lags (10), and the unset fields of stored models (14).
SUPPORTED: Final = range(INITIAL, 14 + 1)
#: The version that introduced each command that ``INITIAL`` lacks. Propose such a command only when
#: ``ApplyVersion.allows`` it: an older member stops at a command that it does not know.
INTRODUCED_IN: Final[dict[int, int]] = {Command.RAISE_REVISION: RAISED_REVISION, Command.LOG_OUT: LOGOUTS}

_BUCKET: Final = "apply_version"
_KEY: Final = b"active"


class _Activation(msgspec.Struct, frozen=True, array_like=True):
    """The payload of ``APPLY_VERSION``. Every build must be able to read it, so it never changes."""

    version: int
    supporters: tuple[int, ...]  # ids of the members that announced support for it


def encode_activation(version: int, supporters: tuple[int, ...]) -> bytes:
    """Return the payload of the entry that activates ``version``, given the ids of its supporters."""
    return msgspec.msgpack.encode(_Activation(version, supporters))


def describe(versions: range) -> str:
    """Format a range of versions for messages and logs: ``3`` or ``3-5``."""
    return str(versions[0]) if len(versions) == 1 else f"{versions[0]}-{versions[-1]}"


def check_supported(version: int, source: str) -> None:
    """Raise ``CannotApply`` unless this build supports ``version``; ``source`` names what requires it."""
    if version not in SUPPORTED:
        raise CannotApply(
            f"{source} requires apply version {version}, but this build supports {describe(SUPPORTED)}: "
            f"use a build of Tercet that supports apply version {version}"
        )


class ApplyVersion:
    """The replicated apply version. Handlers whose behavior has changed branch on ``active``.

    Args:
        members: the replicated membership.
        change: records a changed row of the backend (``Machine.change``).
    """

    def __init__(self, members: Members, change: Callable[[str, bytes, bytes | None], None]) -> None:
        self.active = INITIAL
        self._members = members
        self._change = change

    def allows(self, command: int) -> bool:
        """Return whether the active version has this command. Once true, it stays true."""
        return INTRODUCED_IN.get(command, INITIAL) <= self.active

    def rejection(self, command: int) -> RpcRejected | None:
        """Return the error (FAILED_PRECONDITION) for a command that is not allowed yet; None if it is."""
        if self.allows(command):
            return None
        return RpcRejected(
            Status.FAILED_PRECONDITION,
            f"etcdserver: command {command} requires apply version {INTRODUCED_IN[command]}, but the cluster "
            f"is at {self.active}: upgrade all members",
        )

    def adopt(self, version: int, source: str) -> None:
        """Make ``version`` the active one. Raises as ``check_supported``, and then changes nothing."""
        check_supported(version, source)
        self.active = version
        self._change(_BUCKET, _KEY, b"%d" % version)

    def handlers(self) -> dict[int, Callable[[bytes], tuple[bytes, Delta]]]:
        """Return the handler of each command."""
        return {Command.APPLY_VERSION: self._activate}

    def loaders(self) -> dict[str, Callable[[bytes, bytes], None]]:
        """Return the loader of each bucket. They raise ``CannotApply`` for an unsupported version."""
        return {_BUCKET: self._load}

    def _load(self, key: bytes, value: bytes) -> None:
        if not value.isdigit():
            raise Corruption(f"the stored apply version is not a number: {value[:20]!r}")
        check_supported(int(value), "the cluster's state")
        self.active = int(value)

    def _activate(self, payload: bytes) -> tuple[bytes, Delta]:
        """Raise the version, unless a member was added after the leader collected the announcements."""
        try:
            request = msgspec.msgpack.decode(payload, type=_Activation)
        except msgspec.MsgspecError:
            raise undecodable("an apply version") from None
        unanimous = all(member.id in request.supporters for member in self._members.all())
        if unanimous and request.version > self.active:
            self.adopt(request.version, "the cluster's log")
        return b"", ()
