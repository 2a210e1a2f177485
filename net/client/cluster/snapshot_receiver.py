"""Check and store the responses of a snapshot download. It does no network I/O, so any client can use it.

The snapshot must include every write that was acknowledged before the download began. etcd's Snapshot RPC
returns the member's local state, however old it is. The client therefore first makes a linearizable read,
which returns only once a quorum has confirmed that the member is current. A learner rejects that read. A
Tercet member also confirms its state itself (``SNAPSHOT_MODE``), so its learners can serve a backup, and
etcd's cannot.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple, Protocol

from tercet.core.errors import OutcomeUnknown, Rejected, TercetError
from tercet.core.etcd.bbolt import DamagedDatabase
from tercet.core.etcd.snapshot_revision import snapshot_revision
from tercet.core.rpc_errors import NOT_SUPPORTED_FOR_LEARNER, SNAPSHOT_CORRUPT, RpcError, Status
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.snapshot_metadata import SNAPSHOT_INTACT, SNAPSHOT_MODE
from tercet.net.common.safeguards import Safeguard

SNAPSHOT_PATH: Final = "/etcdserverpb.Maintenance/Snapshot"
#: A download fails after this long without a message, or after the client's timeout if that is longer.
#: Keepalive pings do not detect a member whose disk hangs, or a proxy whose member is paused.
STALL_SECONDS: Final = 30.0  # Fixed: a lower bound for the caller's timeout.
#: Data is collected up to this size, because a handoff to a disk thread costs more than one message's write.
_WRITE_BYTES: Final = 256 << 10
_ETCD_LEARNER: Final = "the member is an etcd learner, which cannot confirm that it is current"


class SnapshotFailed(Rejected):
    """No usable snapshot has arrived. ``safeguard`` is the one that has rejected it, or None."""

    def __init__(self, message: str, safeguard: Safeguard | None = None) -> None:
        super().__init__(message)
        self.safeguard = safeguard


class SnapshotFile(Protocol):
    """The destination of a download. It is empty at first."""

    def write(self, data: bytes) -> None:
        """Append data."""

    def read(self, offset: int, length: int) -> bytes:
        """Return the bytes at ``offset``."""


class Download(NamedTuple):
    """A complete and verified snapshot."""

    size: int  # in bytes
    version: str  # the storage version; "" before etcd 3.6
    revision: int


class SnapshotReceiver:
    """One download. Only ``write`` and ``finish`` use the file, which the caller discards on an error.

    Unless the snapshot may be stale, the caller first makes a linearizable read in ``reading``. It then calls
    ``SNAPSHOT_PATH`` with ``metadata``, passes each message to ``receive`` in ``streaming``, and finishes.

    Args:
        file: The destination.
        allow_stale: Accept the member's state without a quorum's confirmation.
        allow_corrupt: Accept the state of a Tercet member that a CORRUPT alarm names.
    """

    def __init__(self, file: SnapshotFile, *, allow_stale: bool, allow_corrupt: bool) -> None:
        self.metadata = (
            (SNAPSHOT_MODE, "stale" if allow_stale else "current"),
            (SNAPSHOT_INTACT, "false" if allow_corrupt else "true"),
        )
        #: The snapshot must have at least this revision. None until the read or the member has confirmed one.
        self.revision_min: int | None = 0 if allow_stale else None
        self._file = file
        self._size = 0
        self._version = ""
        self._unwritten: list[bytes] = []
        self._written_bytes = 0
        self._digest = hashlib.sha256()
        self._tail = b""  # the last written bytes, which are the hash if the stream ends there

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Handle the errors of the read that sets ``revision_min``. A learner's rejection leaves it None."""
        try:
            yield
        except TercetError as error:
            if not (isinstance(error, RpcError) and error.message == NOT_SUPPORTED_FOR_LEARNER.message):
                self._raise_if_unconfirmed(error)
                raise

    @contextmanager
    def streaming(self) -> Iterator[None]:
        """Turn an error of the stream into ``SnapshotFailed`` if the snapshot may be stale or corrupt."""
        try:
            yield
        except TercetError as error:
            if error == SNAPSHOT_CORRUPT:
                raise SnapshotFailed(str(error), Safeguard.CORRUPT_SNAPSHOT) from None
            self._raise_if_unconfirmed(error)
            raise

    def _raise_if_unconfirmed(self, error: TercetError) -> None:
        if self.revision_min is None and _is_unavailable(error):
            raise _possibly_stale(f"no quorum has confirmed that the member is current ({error})") from None

    def receive(self, message: bytes) -> bool:
        """Take the next message, and return whether ``write`` is due. Raises ``SnapshotFailed``."""
        response = rpc.SnapshotResponse.FromString(message)
        blob = response.blob
        if self.revision_min is None:
            # The confirmation has a revision and no data. etcd starts with the data of the file instead.
            if blob or not response.header.revision:
                raise _possibly_stale(_ETCD_LEARNER)
            self.revision_min = response.header.revision
        self._unwritten.append(blob)
        self._size += len(blob)
        self._version = self._version or response.version
        return self._size - self._written_bytes >= _WRITE_BYTES

    def write(self) -> None:
        """Append the received data to the file."""
        data = b"".join(self._unwritten)
        self._unwritten.clear()
        self._file.write(data)
        self._written_bytes = self._size
        unhashed = memoryview(self._tail + data)
        hash_bytes = self._digest.digest_size
        self._digest.update(unhashed[:-hash_bytes])
        self._tail = bytes(unhashed[-hash_bytes:])

    def stalled(self, seconds: float) -> SnapshotFailed:
        """Return the error for a stream that has had no message for this long."""
        return SnapshotFailed(
            f"the snapshot stalled for {seconds:g} s after {self._size} bytes;"
            " check the member's log and disk, or save it from another member",
        )

    def finish(self) -> Download:
        """After the last message, write the rest and verify the file.

        Raises:
            SnapshotFailed: The snapshot may be stale, or it is incomplete or damaged.
        """
        if self.revision_min is None:
            raise _possibly_stale(_ETCD_LEARNER)
        self.write()
        size = self._size
        if self._tail != self._digest.digest():
            raise SnapshotFailed(
                f"the snapshot is incomplete or damaged: its {size} bytes do not match its hash"
            )
        try:
            revision = snapshot_revision(self._file.read, size)
        except DamagedDatabase as error:
            raise SnapshotFailed(f"the snapshot is damaged: {error}; save it from another member") from None
        # A proxy may have sent the read and the download to different members.
        if revision < self.revision_min:
            raise _possibly_stale(
                f"it has revision {revision}, and the cluster had reached {self.revision_min}"
            )
        return Download(size, self._version, revision)


def _is_unavailable(error: TercetError) -> bool:
    if isinstance(error, RpcError):
        return error.code in (Status.UNAVAILABLE, Status.DEADLINE_EXCEEDED)
    return isinstance(error, OutcomeUnknown)


def _possibly_stale(reason: str) -> SnapshotFailed:
    return SnapshotFailed(
        f"the snapshot may lack acknowledged writes: {reason}. Save it from another member",
        Safeguard.STALE_SNAPSHOT,
    )
