"""The versions of the formats in which Tercet stores data. CONTRIBUTING.md describes how to change one.

They cover the layout of bytes. ``core.apply_version`` covers what entries do.
"""

from __future__ import annotations

from typing import Final

from .errors import Rejected

#: The version of a data directory. It is recorded in every part that can be moved by itself: the file
#: ``member/format``, each WAL segment (``--wal-dir``), and the backend's meta row.
DATA_FORMAT: Final = 6
#: The version of the snapshot files that this build saves.
#: Version 5 records the ID of a cluster with ``peers``, and version 6 the build.
BACKUP_FORMAT: Final = 6
#: A build restores every version from this one to its own.
OLDEST_BACKUP_FORMAT: Final = 4
#: The version of all builds that did not record theirs. They wrote the formats up to 5.
UNRECORDED_BUILD: Final = "0.1.0"


class UnsupportedFormat(Rejected):
    """Stored data has a format version that this build cannot read. Nothing was modified."""


def missing_format(source: str) -> UnsupportedFormat:
    """Return the error for a file or directory that has no format version."""
    return UnsupportedFormat(f"{source} has no format version: use the build of Tercet that wrote it")


def check_format(
    version: int | bytes, source: str, *, writer: str = "the build that wrote it", reader: str = "this build"
) -> None:
    """Raise ``UnsupportedFormat`` unless ``version`` is ``DATA_FORMAT``.

    Args:
        version: a number, or its decimal digits as stored. Other bytes are an unknown version.
        source: the file or directory that has this version, for the message.
        writer, reader: the names of the two builds, for the message.
    """
    digits = str(version) if isinstance(version, int) else version.strip()[:20].decode("ascii", "replace")
    if digits == str(DATA_FORMAT):
        return
    if not digits.isdigit():
        raise UnsupportedFormat(
            f"{source} has format version {digits!r}, which no build writes: it is damaged"
        )
    remedy = f"start the member with {writer}"
    if OLDEST_BACKUP_FORMAT <= int(digits) < DATA_FORMAT:
        remedy += (
            ", and run `tercetctl snapshot save`. Then stop all members, move their data aside, and run "
            "this build's `tercetutl snapshot restore`: with --peers for one member, and otherwise for each"
        )
    raise UnsupportedFormat(
        f"{source} has format version {digits}, but {reader} supports only {DATA_FORMAT}: {remedy}"
    )
