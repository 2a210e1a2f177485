"""The small files of a member's data directory: their content, and what a missing or damaged one means.

Each is replaced atomically. They are separate from the WAL and the backend, because a start needs them before
it opens either, or when either is damaged. The table is at the end of this module.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from struct import Struct as Layout
from typing import Final, Generic, NamedTuple, TypeAlias, TypeVar
from zlib import crc32

import msgspec

from tercet.core.data_format import UNRECORDED_BUILD
from tercet.core.repair import StoredVoter
from tercet.core.stored_identity import StoredIdentity

T = TypeVar("T")

_CHECKSUM: Final = Layout(">I")  # of the rest of the file
_STORED_SAMPLE: Final = Layout(">dq")


@dataclass(frozen=True, slots=True)
class SideFile(Generic[T]):
    """One row of the table."""

    name: str
    decode: Callable[[bytes], T]  # raises ``ValueError`` or ``msgspec.MsgspecError`` for damage
    encode: Callable[[T], bytes]
    if_missing: T
    #: Follows the path in a ``Corruption``. "": a damaged file counts as missing.
    if_damaged: str


class StoredFormat(NamedTuple):
    """The two lines of ``format``."""

    version: bytes  # as it is stored, so that a message can show a damaged one
    build: str  # the last one that has loaded the data


class StoredPeers(msgspec.Struct, frozen=True):
    """The name and the ``peers`` of a node's last start."""

    name: str
    peers: dict[str, str]  # peer URLs by name


#: The age in seconds and the revision of each sample of ``net.background.compactor``, oldest first.
RevisionSamples: TypeAlias = tuple[tuple[float, int], ...]


def _decode_format(data: bytes) -> StoredFormat:
    version, _, build = data.partition(b"\n")
    return StoredFormat(version, build.decode(errors="replace").strip() or UNRECORDED_BUILD)


def _encode_format(stored: StoredFormat | None) -> bytes:
    assert stored is not None
    return b"%b\n%b\n" % (stored.version, stored.build.encode())


def _decode_peers(data: bytes) -> StoredPeers | None:
    stored = msgspec.json.decode(data, type=StoredPeers)
    return stored if stored.name in stored.peers else None  # None: the last start had etcd's flags


def _decode_number(data: bytes) -> int:
    text = data.decode("utf-8-sig")  # an operator repairs these files with an editor
    if not text.strip().isdigit():
        raise ValueError("it is no number")
    return int(text)


def _encode_number(number: int) -> bytes:
    return b"%d\n" % number


def _decode_samples(data: bytes) -> RevisionSamples:
    body = data[_CHECKSUM.size :]
    if data[: _CHECKSUM.size] != _CHECKSUM.pack(crc32(body)) or len(body) % _STORED_SAMPLE.size:
        raise ValueError("the checksum or the length is wrong")
    return tuple(_STORED_SAMPLE.iter_unpack(body))


def _encode_samples(samples: RevisionSamples) -> bytes:
    body = b"".join(_STORED_SAMPLE.pack(*sample) for sample in samples)
    return _CHECKSUM.pack(crc32(body)) + body


# The table.

#: Missing: the directory is new or etcd's. ``DataDirectory.check_format`` rejects a backend without this
#: file, and a version that is damaged or another one.
FORMAT: Final[SideFile[StoredFormat | None]] = SideFile(
    "format", _decode_format, _encode_format, if_missing=None, if_damaged=""
)
#: Missing: the member is neither joining nor excluded. Damaged: it does not start.
IDENTITY: Final = SideFile(
    "identity", msgspec.json.Decoder(StoredIdentity).decode, msgspec.json.encode,
    if_missing=StoredIdentity(), if_damaged="is damaged; it records whether this member may start",
)  # fmt: skip
#: Missing or damaged: ``tercetutl recover`` queries only the stored addresses. No start depends on it.
PEERS: Final = SideFile("peers", _decode_peers, msgspec.json.encode, if_missing=None, if_damaged="")
#: Missing or damaged: damage to the data waits for a person (``core.repair``).
VOTER: Final[SideFile[StoredVoter | None]] = SideFile(
    "voter", msgspec.json.Decoder(StoredVoter).decode, msgspec.json.encode, if_missing=None, if_damaged=""
)
#: In milliseconds (``net.startup.vote_promise``). Missing: the member has never promised not to vote.
#: Damaged: it does not start.
VOTE_PROMISE: Final = SideFile(
    "vote-promise", _decode_number, _encode_number, if_missing=0,
    if_damaged="should hold a number: write the longest --election-timeout that this member has had",
)  # fmt: skip
#: Missing: this is the first start. Damaged: the member does not start.
START_COUNT: Final = SideFile(
    "start-count", _decode_number, _encode_number, if_missing=0,
    if_damaged="should hold a number: write one that is higher than the number of previous starts",
)  # fmt: skip
#: Missing: the timer of auto compaction starts now. Damaged: so it does, after a warning.
REVISION_SAMPLES: Final[SideFile[RevisionSamples]] = SideFile(
    "revision-samples", _decode_samples, _encode_samples, if_missing=(),
    if_damaged="does not match its checksum",
)  # fmt: skip
