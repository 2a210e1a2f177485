"""The layout of a data directory, which is etcd's. No other module spells these paths."""

from __future__ import annotations

import posixpath
from dataclasses import dataclass
from typing import Final

#: The content of ``etcd_database`` in the directory of a Tercet member.
#: Start scripts take etcd's database as the sign that a member has data, and replace a member that lacks it.
#: It must not be empty, because etcd's tools would restore an empty file as a database without keys.
PLACEHOLDER: Final = b"This file is a placeholder, not a backup. Tercet stores its data in member/backend.\n"


@dataclass(frozen=True)
class DataPaths:
    """The paths of one member. ``net.config.data_directory`` reads and writes them."""

    data_dir: str
    wal_dir: str = ""  # of --wal-dir; "": ``default_wal``

    @property
    def member(self) -> str:
        """The directory with all of the member's data, except for a separate WAL."""
        return posixpath.join(self.data_dir, "member")

    @property
    def kept_copy(self) -> str:
        """Where a repair, or a person who follows the advice, moves a damaged ``member``."""
        return posixpath.join(self.data_dir, "member.damaged")

    @property
    def request(self) -> str:
        """The file with which a person requests the founding of a cluster. Its content does not matter."""
        return posixpath.join(self.data_dir, "found")

    @property
    def backend(self) -> str:
        return posixpath.join(self.member, "backend")

    @property
    def staged_backend(self) -> str:
        """The backend of an import from etcd's format, until that is complete."""
        return f"{self.backend}.new"

    @property
    def default_wal(self) -> str:
        return posixpath.join(self.member, "wal")

    @property
    def wal(self) -> str:
        """The directory of the WAL's segments."""
        return self.wal_dir or self.default_wal

    @property
    def wal_lock(self) -> str:
        """A member or a tool holds this lock while it has the data open."""
        return posixpath.join(self.wal, "lock")

    @property
    def process_lock(self) -> str:
        """An embedded member holds this lock from before it binds its ports until it has closed them."""
        return posixpath.join(self.data_dir, "lock")

    @property
    def snap(self) -> str:
        """The directory of etcd's database and of its ``.snap`` files."""
        return posixpath.join(self.member, "snap")

    @property
    def etcd_database(self) -> str:
        """The database of etcd or of a restore. Once Tercet has imported it, a placeholder is there."""
        return posixpath.join(self.snap, "db")

    @property
    def imported_database(self) -> str:
        """Where an import keeps ``etcd_database``."""
        return f"{self.etcd_database}.etcd"

    @property
    def imported_wal(self) -> str:
        """Where an import keeps etcd's WAL. It is inside ``member``, so no other data can inherit it."""
        return f"{self.default_wal}.etcd"

    def side_file(self, name: str) -> str:
        """Return the path of one of the small files in ``net.config.side_files``."""
        return posixpath.join(self.member, name)
