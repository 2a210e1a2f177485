"""``DataDirectory``: read and write what a member stores outside the records of its WAL and its backend."""

from __future__ import annotations

import posixpath
from contextlib import closing
from typing import TypeVar

import msgspec

from tercet.core.data_format import DATA_FORMAT, UnsupportedFormat, check_format, missing_format
from tercet.core.data_paths import PLACEHOLDER, DataPaths
from tercet.core.errors import Corruption, Damaged
from tercet.core.etcd.wal import is_etcd_log
from tercet.core.start import EtcdFiles, Stored
from tercet.core.stored_identity import StoredIdentity
from tercet.core.wal import HEADER_BYTES, Identity
from tercet.core.wal.format import check_segment_format, decode_header

from ..world import World
from .side_files import FORMAT, IDENTITY, VOTER, SideFile, StoredFormat

T = TypeVar("T")


class DataDirectory(DataPaths):
    """The data of one member on a host's disk. It caches nothing.

    Every method blocks, and may raise ``OSError``. A running member calls them through ``Disk.offload``.
    """

    def __init__(self, world: World, data_dir: str, wal_dir: str = "") -> None:
        super().__init__(data_dir, wal_dir)
        self._world = world
        self._disk = world.disk
        self._own_format = StoredFormat(b"%d" % DATA_FORMAT, world.build)

    def inspect(self) -> Stored:
        """Return what ``core.start`` decides on. This changes nothing.

        Raises:
            UnsupportedFormat: See ``check_format``.
            Corruption: The file ``identity`` is damaged.
        """
        self.check_format()
        stored = Stored(
            paths=DataPaths(self.data_dir, self.wal_dir),
            identity=self.identity(),
            voter=self.read(VOTER),
            has_backend=self.has_backend(),
            has_log=self.has_log(),
            has_other_log=self.has_other_log(),
            has_staged_backend=self.has_staged_backend(),
            has_only_placeholder=self.has_only_placeholder(),
            has_kept_copy=self.has_kept_copy(),
            has_request=self.has_request(),
        )
        if self.has_etcd_database():
            etcd_segments = self.etcd_segments(self.wal)
            etcd = EtcdFiles(
                has_log=bool(etcd_segments), has_imported_log=bool(self.etcd_segments(self.imported_wal))
            )
            has_log = self.segments(self.wal) != etcd_segments
            return msgspec.structs.replace(stored, etcd=etcd, has_log=has_log)
        try:
            return msgspec.structs.replace(stored, log=self.log_identity())
        except Damaged as damage:
            return msgspec.structs.replace(stored, damage=str(damage))

    # Side files.

    def read(self, file: SideFile[T]) -> T:
        """Return a file's content, or what its row in the table says. Raises ``Corruption`` if that does."""
        path = self.side_file(file.name)
        if not self._disk.exists(path):
            return file.if_missing
        try:
            return file.decode(self._disk.read(path))
        except (ValueError, msgspec.MsgspecError):
            if file.if_damaged:
                raise Corruption(f"{path} {file.if_damaged}") from None
            return file.if_missing

    def write(self, file: SideFile[T], content: T) -> None:
        """Replace a file atomically and durably. After an ``OSError``, either content is stored."""
        if file is IDENTITY:  # it is the first file of a restore, and of a member that must not start
            self._disk.make_dirs(self.member)
        self._disk.write_atomic(self.side_file(file.name), file.encode(content))

    def update(self, file: SideFile[T], content: T) -> None:
        """Like ``write``, unless the file has this content."""
        if content != self.read(file):
            self.write(file, content)

    def has(self, file: SideFile[T]) -> bool:
        return self._disk.exists(self.side_file(file.name))

    def remove(self, file: SideFile[T]) -> None:
        """Durably remove a file, if it exists."""
        if self.has(file):
            self._disk.remove(self.side_file(file.name))
            self._disk.sync_dir(self.member)

    def identity(self) -> StoredIdentity:
        return self.read(IDENTITY)

    def update_identity(self, **changes: object) -> None:
        """Replace fields of ``StoredIdentity`` atomically and durably. Raises as ``read`` does."""
        stored = self.identity()
        updated = msgspec.structs.replace(stored, **changes)
        if updated != stored:
            self.write(IDENTITY, updated)

    def end_join(self) -> None:
        """Record durably that this node has joined. It may be repeated after an error."""
        # Always write: an earlier attempt may have replaced the file, but failed to sync its directory.
        self.write(IDENTITY, msgspec.structs.replace(self.identity(), join=None))

    # The request to found a cluster.

    def has_request(self) -> bool:
        return self._disk.exists(self.request)

    def remove_request(self) -> None:
        """Durably remove the request. Raises ``FileNotFoundError`` if there is none."""
        self._disk.remove(self.request)
        self._disk.sync_dir(self.data_dir)

    def discard_request(self) -> None:
        """Remove a request that this node has no use for, if there is one. This only logs an ``OSError``."""
        if not self.has_request():
            return
        try:
            self.remove_request()
        except OSError as error:  # such a file founds nothing, so it need not stop a member
            self._world.probe.log(
                "warn", "cannot delete an unused request to found a cluster", error=str(error)
            )
        else:
            self._world.probe.log("info", "deleted an unused request to found a cluster", path=self.request)

    # The format.

    def check_format(self) -> None:
        """Raise ``UnsupportedFormat`` unless this build can read the directory and its WAL. Change nothing.

        A missing or empty directory passes, and so does an etcd data directory.
        """
        own_build = self._world.build
        stored = self.read(FORMAT)
        if stored is not None:
            if stored.build == own_build and stored.version.strip() != self._own_format.version:
                # The repair is safe, because the WAL and the backend record their own versions.
                raise UnsupportedFormat(
                    f"{self.side_file(FORMAT.name)} is damaged: it names this build ({own_build}), but not "
                    "its format version. Check the disk, and change the first line of the file to "
                    f"{DATA_FORMAT}"
                )
            check_format(
                stored.version,
                f"the data directory {self.data_dir}",
                writer=f"the build that wrote it ({stored.build})",
                reader=f"this build ({own_build})",
            )
        elif self.has_backend():
            raise missing_format(f"the data directory {self.data_dir} (member/format is missing)")
        for path in self.segments(self.wal):
            check_segment_format(path, self._head(path, HEADER_BYTES))

    def mark(self) -> None:
        """Durably record the format in a directory that has none. Call it before creating a backend."""
        if not self.has(FORMAT):
            self.write(FORMAT, self._own_format)

    def last_build(self) -> str:
        """Return the last build that has loaded the data; "" if none has."""
        stored = self.read(FORMAT)
        return "" if stored is None else stored.build

    def record_build(self) -> None:
        """Replace the build of a marked directory. Call it once this build has loaded the data."""
        previous = self.last_build()
        build = self._world.build
        if previous != build:
            self.write(FORMAT, self._own_format)
            self._world.probe.log("info", "opened the data of another build", previous=previous, build=build)

    # The WAL and the databases.

    def segments(self, directory: str) -> list[str]:
        """Return the paths of the WAL segments in a directory, Tercet's or etcd's, in order."""
        names = self._disk.list(directory) if self._disk.exists(directory) else []
        return [posixpath.join(directory, name) for name in names if name.endswith(".wal")]

    def etcd_segments(self, directory: str) -> list[str]:
        """Return those of ``segments`` that have etcd's format."""
        return [path for path in self.segments(directory) if is_etcd_log(self._head(path, HEADER_BYTES))]

    def has_log(self) -> bool:
        return bool(self.segments(self.wal))

    def has_other_log(self) -> bool:
        """Return whether ``default_wal`` has segments, although the WAL is in another directory."""
        if not self.wal_dir or not self.segments(self.default_wal):
            return False
        return self._disk.real_path(self.wal) != self._disk.real_path(self.default_wal)

    def log_identity(self) -> Identity | None:
        """Return the IDs in the WAL, or None if there is no WAL. Raises ``Damaged``."""
        segments = self.segments(self.wal)
        if not segments:
            return None
        last = segments[-1]
        return decode_header(posixpath.basename(last), self._head(last, HEADER_BYTES)).identity

    def has_backend(self) -> bool:
        return self._disk.exists(self.backend)

    def has_staged_backend(self) -> bool:
        """Return whether an import is incomplete. With the placeholder, the file is a snapshot."""
        is_importing = self.has_etcd_database() or (
            self._disk.exists(self.imported_database) and not self._disk.exists(self.etcd_database)
        )
        return is_importing and self._disk.exists(self.staged_backend)

    def has_kept_copy(self) -> bool:
        return self._disk.exists(self.kept_copy)

    def has_etcd_database(self) -> bool:
        """Return whether ``etcd_database`` exists and is not the placeholder."""
        if not self._disk.exists(self.etcd_database):
            return False
        # The size decides, because a damaged placeholder must not stop a member. A database has whole pages.
        with closing(self._disk.open(self.etcd_database, read_only=True)) as file:
            return file.size() > len(PLACEHOLDER)

    def has_only_placeholder(self) -> bool:
        """Return whether the placeholder was copied into an empty directory, as a failing etcdutl does."""
        return (
            self._disk.exists(self.etcd_database)
            and self._disk.list(self.member) == [posixpath.basename(self.snap)]
            and not self.has_etcd_database()
        )

    def write_placeholder(self) -> None:
        """Durably create the placeholder, unless there is a file in its place."""
        if not self._disk.exists(self.etcd_database):
            self._disk.make_dirs(self.snap)
            self.mark()  # first, so that a crash cannot leave only the placeholder
            self._disk.write_atomic(self.etcd_database, PLACEHOLDER)

    def _head(self, path: str, size: int) -> bytes:
        with closing(self._disk.open(path, read_only=True)) as file:
            return file.read_at(0, size)
