"""``member/peers``: the name and the ``peers`` of a node's last start, for ``tercetutl recover``.

No start depends on this file. It is not part of ``member/identity``, where earlier builds reject new fields.
"""

from __future__ import annotations

import posixpath
from contextlib import suppress

import msgspec

from ..world import Disk


class StoredPeers(msgspec.Struct, frozen=True):
    """The content of the file, in JSON."""

    name: str
    peers: dict[str, str]  # peer URLs by name


def read_peers(disk: Disk, data_dir: str) -> StoredPeers | None:
    """Read the file. This blocks. Return None if it is unreadable, or the last start had no ``peers``."""
    try:
        stored = msgspec.json.decode(disk.read(_path(data_dir)), type=StoredPeers)
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError):
        return None
    return stored if stored.name in stored.peers else None


def write_peers(disk: Disk, data_dir: str, current: StoredPeers) -> None:
    """Replace the file atomically if it is outdated. This blocks."""
    if not current.peers and not disk.exists(_path(data_dir)):
        return
    if current != read_peers(disk, data_dir):
        with suppress(OSError):  # a full disk must not prevent a start
            disk.write_atomic(_path(data_dir), msgspec.json.encode(current))


def _path(data_dir: str) -> str:
    return posixpath.join(data_dir, "member", "peers")
