"""SQLite for interpreters that hide its symbols, so that ``sqlite_vfs`` cannot be registered.

SQLite is then trusted: a commit is durable immediately, and a crash rolls back the rest. The data is in a
real temporary file. The simulated disk has an empty file in its place, so that the database can be found,
renamed and removed.
"""

from __future__ import annotations

import os
import shutil
import sqlite3
import tempfile
from functools import partial

from ...engine.escape_guard import harness
from ...host_os.fs.files import OpenFile, begin_file_call, open_descriptor
from ...host_os.kernel import current_kernel

__tracebackhide__ = True  # hide these frames in pytest tracebacks


def backing_file_path(path: str) -> str:
    """Return the path of the real file that holds the database at a simulated ``path``.

    Both the simulated and the real file are created if they are missing.
    """
    file = _create_placeholder(path)
    assert file.inode is not None
    # ``harness`` suspends the simulator's guard against access to real files.
    with harness():
        # The name depends on the inode and not on the path, so the data follows a rename of the database.
        real_path = os.path.join(_scratch_directory(), f"{file.process.host.index}-{file.inode.number}")
        if not os.path.exists(real_path):
            # The simulated file is normally empty. But if the path names a database that existed on the real
            # machine before the run, the simulated file has its contents, and the temporary file must start
            # with them.
            with open(real_path, "wb") as copy:
                copy.write(file.inode.read(0, file.inode.size))
    return real_path


def _create_placeholder(path: str) -> OpenFile:
    """Make sure that the database has a durable name on the simulated disk, and return its closed file."""
    try:
        descriptor = open_descriptor(path, os.O_RDWR | os.O_CREAT)
    except OSError as error:
        raise sqlite3.OperationalError("unable to open database file") from error
    file = begin_file_call(descriptor)
    current_kernel().close(descriptor)
    # Commits count as durable at once, so a power cut must not lose the database's name either.
    file.file_system.persist_path(file.node)
    return file


def _scratch_directory() -> str:
    """Return the run's real temporary directory. The first call creates it, and must be in ``harness``."""
    kernel = current_kernel()
    if kernel.scratch_directory is None:
        kernel.scratch_directory = tempfile.mkdtemp(prefix="tercet-sqlite-")
        kernel.allow_real(os.path.realpath(kernel.scratch_directory))  # SQLite's C code may use it
        kernel.cleanups.append(partial(shutil.rmtree, kernel.scratch_directory, ignore_errors=True))
    return kernel.scratch_directory


def authorize(action: int, name: str | None, value: str | None, *_: object) -> int:
    """Decide whether SQLite may perform an action. This is a callback for sqlite3's ``set_authorizer``.

    It denies ``ATTACH`` and ``VACUUM INTO``, which would write other real files. It also ignores changes of
    two pragmas that would make SQLite wait in real time: ``busy_timeout`` for a locked database, and
    ``synchronous`` for syncs of the real disk.

    Args:
        action: SQLite's code for the action.
        name: The file to attach, or the name of the pragma.
        value: The pragma's new value, or None if the statement only reads it.
    """
    # SQLite performs ``VACUUM INTO`` by attaching its target. Temporary and in-memory databases are allowed.
    attaches_file = action == sqlite3.SQLITE_ATTACH and name not in ("", ":memory:")
    if attaches_file:
        return sqlite3.SQLITE_DENY
    sets_pragma = action == sqlite3.SQLITE_PRAGMA and value is not None
    if sets_pragma and str(name).lower() in ("busy_timeout", "synchronous"):
        return sqlite3.SQLITE_IGNORE
    return sqlite3.SQLITE_OK
