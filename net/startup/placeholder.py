"""The placeholder in ``member/snap/db``, where etcd has its database.

Start scripts take that file as the sign that a member has data, and replace a member that lacks it.
"""

from __future__ import annotations

import posixpath
from contextlib import closing
from typing import Final

from ..storage.data_format import mark_directory
from ..world import Disk, World

#: It must not be empty, because etcd's tools would restore an empty file as a database without keys.
PLACEHOLDER: Final = b"This file is a placeholder, not a backup. Tercet stores its data in member/backend.\n"


def write_placeholder(world: World, data_dir: str) -> None:
    """Durably create the placeholder, unless there is a file in its place."""
    disk = world.disk
    path = _path(data_dir)
    if not disk.exists(path):
        disk.make_dirs(posixpath.dirname(path))
        mark_directory(world, data_dir)  # first, so that a crash cannot leave only the placeholder
        disk.write_atomic(path, PLACEHOLDER)


def has_etcd_database(disk: Disk, data_dir: str) -> bool:
    """Return whether ``member/snap/db`` exists and is not the placeholder."""
    path = _path(data_dir)
    if not disk.exists(path):
        return False
    with closing(disk.open(path)) as file:
        return file.read_at(0, len(PLACEHOLDER)) != PLACEHOLDER


def has_only_placeholder(disk: Disk, data_dir: str) -> bool:
    """Return whether the placeholder was copied into an empty directory, as etcdutl does before it fails."""
    return (
        disk.exists(_path(data_dir))
        and disk.list(posixpath.join(data_dir, "member")) == ["snap"]
        and not has_etcd_database(disk, data_dir)
    )


def _path(data_dir: str) -> str:
    return posixpath.join(data_dir, "member", "snap", "db")
