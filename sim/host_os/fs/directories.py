"""Stand-ins for the functions of ``os`` that list, create, rename and remove names.

Each call makes its checks in the order of Linux, so that a call with several faults gets the same error.

The calls that change a name have the same steps. ``begin_disk_call`` starts the system call. After the
checks, ``report_io`` announces the change, so that a simulated fault can fail the call or kill the process
before it takes effect. ``FileSystem.set_entries`` then makes the change. Within ``naming(path)``, an
``OSError`` gets the path as its ``filename``.

A *place* is a directory and a name in it, which need not exist. A *real* node shows a file of the machine on
which the test runs.
"""

from __future__ import annotations

import errno
import operator
import os
import posixpath
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NoReturn

from ...engine.escape_guard import refuse
from ..kernel import current_kernel, current_process, disk_error, os_error, report_io, system_call
from ..nodes import Directory, Node
from .file_system import ROOT_UID, Edit, FileSystem
from .metadata import look_up, status
from .paths import (
    PATH_MAX,
    Place,
    Resolver,
    current_file_system,
    find_node,
    naming,
    parse,
    require,
    working_directory,
)

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = [
    "begin_disk_call",
    "chdir",
    "getcwd",
    "link",
    "listdir",
    "mkdir",
    "mkfifo",
    "mknod",
    "readlink",
    "remove",
    "rename",
    "require_creatable",
    "rmdir",
    "scandir",
    "socket_name",
    "symlink",
    "use_disk",
]

_RealEntry: Final = os.DirEntry
_SOCKET_PATH_MAX: Final = 107  # in bytes
#: The errno of ``rmdir`` if the last component is no ordinary name. "" stands for the root.
_RMDIR_ERRORS: Final = {"": errno.EBUSY, ".": errno.EINVAL, "..": errno.ENOTEMPTY}


def use_disk(system: FileSystem, *, allocates: bool = False) -> None:
    """Count a disk operation, and let a fault that is due at this operation crash the host or fail the call.

    Args:
        allocates: The operation needs new blocks, so it can fail with ENOSPC. All other failures are EIO.
    """
    current_process().disk_operation()
    problem = system.disk.random_error()
    if problem is None:
        return
    if allocates and problem.errno == errno.ENOSPC:
        raise disk_error(errno.ENOSPC)
    raise disk_error(errno.EIO)


def begin_disk_call() -> FileSystem:
    """Begin a system call that uses the disk, and return the caller's file system."""
    system_call()
    system = current_file_system()
    use_disk(system)
    return system


def require_creatable(system: FileSystem, place: Place) -> None:
    """Raise ``OSError`` unless the caller may add an entry to the directory of ``place``."""
    if not place.directory.links:  # the directory has been removed
        raise os_error(errno.ENOENT)
    require(system, place.directory, os.W_OK | os.X_OK)


def _free_place(system: FileSystem, path: str, dir_fd: int | None, *, for_directory: bool = False) -> Place:
    """Resolve the path of a new entry. Raise ``OSError`` if it exists or the caller may not create it."""
    place = Resolver(system).place(path, dir_fd)
    if place.get() is not None:
        raise os_error(errno.EEXIST)
    # Only the path of a new directory may end with a slash.
    if place.has_slash and not for_directory:
        raise os_error(errno.ENOENT)
    require_creatable(system, place)
    return place


def _existing(place: Place) -> Node:
    """Return the node at a place, or raise ``FileNotFoundError``."""
    node = place.get()
    if node is None:
        raise os_error(errno.ENOENT)
    return node


def _require_removable(system: FileSystem, place: Place, node: Node, *, as_directory: bool) -> None:
    """Raise ``OSError`` unless the caller may remove ``node`` from its ``place``.

    Args:
        as_directory: The node must be a directory, as for ``rmdir``. Otherwise it must not be one.
    """
    require(system, place.directory, os.W_OK | os.X_OK)
    # In a sticky directory such as /tmp, only root, the directory's owner and the node's owner may remove an
    # entry. Files of the real machine are exempt from permission checks.
    is_sticky = place.directory.attributes.mode & stat.S_ISVTX
    allowed_users = (ROOT_UID, place.directory.attributes.uid, node.attributes.uid)
    if is_sticky and node.real is None and system.uid not in allowed_users:
        raise os_error(errno.EPERM)
    if isinstance(node, Directory) != as_directory:
        raise os_error(errno.ENOTDIR if as_directory else errno.EISDIR)


def _require_simulated(node: Node) -> None:
    """Raise ``OSError`` (EROFS) if the node shows a file of the real machine, whose name cannot change."""
    if node.real is not None:
        raise OSError(errno.EROFS, "Real files are read-only in a simulation")


def _require_empty(node: Node) -> None:
    """Raise ``OSError`` if the node is a directory that has entries or is real."""
    if isinstance(node, Directory):
        if node.entries or node.names():
            raise os_error(errno.ENOTEMPTY)
        _require_simulated(node)


def mkdir(path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
    """Stand in for ``os.mkdir``."""
    text = parse(path)
    mode = operator.index(mode)
    with naming(path):
        system = begin_disk_call()
        place = _free_place(system, text, dir_fd, for_directory=True)
        report_io("write", "mkdir", place.path)
    permissions = mode & 0o1777 & ~current_kernel().state().umask  # Linux ignores the set-ID bits
    node = system.create(place.directory, stat.S_IFDIR | permissions)
    system.set_entries(Edit(place.directory, place.name, node))


def mknod(path: Any, mode: int = 0o600, device: int = 0, *, dir_fd: int | None = None) -> None:
    """Stand in for ``os.mknod``. It creates a regular file, a named pipe or the file of a Unix socket."""
    text = parse(path)
    # A mode without a file type means a regular file.
    kind = stat.S_IFMT(mode) or stat.S_IFREG
    if kind not in (stat.S_IFREG, stat.S_IFIFO, stat.S_IFSOCK):
        refuse(f"os.mknod({text!r})", "devices are not simulated")
    system = begin_disk_call()
    _add_node(system, text, kind | stat.S_IMODE(mode), dir_fd)


def _add_node(system: FileSystem, path: str, mode: int, dir_fd: int | None = None) -> Node:
    """Create an empty node within a system call that has begun. ``mode`` includes the file type."""
    place = _free_place(system, path, dir_fd)
    report_io("write", "mknod", place.path)
    node = system.create(place.directory, mode & ~current_kernel().state().umask)
    system.set_entries(Edit(place.directory, place.name, node))
    return node


def socket_name(path: str, *, creates: bool) -> str:
    """Return the name by which the simulated network knows the Unix socket at ``path`` on the caller's host.

    That name is the inode number of the socket's file, so all paths to the file reach the same socket. The
    caller must have begun a system call.

    Args:
        creates: Create the file, as ``bind`` does. Otherwise it must exist, as for ``connect``.
    """
    # A path that starts with a null byte is in Linux's abstract namespace, and has no file.
    if not path or path[0] == "\0":
        return path
    if len(os.fsencode(path)) > _SOCKET_PATH_MAX:
        raise OSError("AF_UNIX path too long")
    system = current_file_system()
    try:
        if creates:
            node = _add_node(system, parse(path), stat.S_IFSOCK | 0o777)
        else:
            node = find_node(path)
            # Connecting to a socket needs write permission on its file.
            require(system, node, os.W_OK)
    except FileExistsError:  # for example, a restarted server has not removed the file of its old socket
        raise os_error(errno.EADDRINUSE) from None
    return str(node.number)


def mkfifo(path: Any, mode: int = 0o666, *, dir_fd: int | None = None) -> None:
    """Stand in for ``os.mkfifo``. The pipe has a name and metadata, but opening it is refused."""
    mknod(path, stat.S_IFIFO | stat.S_IMODE(mode), dir_fd=dir_fd)


def symlink(src: Any, dst: Any, target_is_directory: bool = False, *, dir_fd: int | None = None) -> None:
    """Stand in for ``os.symlink``."""
    target = os.fsencode(parse(src))
    text = parse(dst)
    with naming(src, dst):
        system = begin_disk_call()
        if not target:
            raise os_error(errno.ENOENT)
        if len(target) >= PATH_MAX:
            raise os_error(errno.ENAMETOOLONG)
        place = _free_place(system, text, dir_fd)
        report_io("write", "symlink", place.path)
    node = system.create(place.directory, stat.S_IFLNK | 0o777)
    # The contents of a link's node are its target.
    node.fill(target)
    system.set_entries(Edit(place.directory, place.name, node))


def link(
    src: Any,
    dst: Any,
    *,
    src_dir_fd: int | None = None,
    dst_dir_fd: int | None = None,
    follow_symlinks: bool = True,
) -> None:
    """Stand in for ``os.link``."""
    old_text = parse(src)
    new_text = parse(dst)
    # Without descriptors, older versions of Python call link(2), which never follows a symbolic link.
    if sys.version_info < (3, 14) and src_dir_fd is None and dst_dir_fd is None:
        follow_symlinks = False
    with naming(src, dst):
        system = begin_disk_call()
        node = find_node(old_text, src_dir_fd, follow_symlinks)
        place = _free_place(system, new_text, dst_dir_fd)
        if isinstance(node, Directory):
            raise os_error(errno.EPERM)
        # A file of the real machine counts as being on another device, and hard links cannot cross devices.
        if node.real is not None:
            raise os_error(errno.EXDEV)
        report_io("write", "link", f"{node.path} to {place.path}")
    system.set_entries(Edit(place.directory, place.name, node))


def remove(path: Any, *, dir_fd: int | None = None) -> None:
    """Stand in for ``os.remove`` and ``os.unlink``."""
    text = parse(path)
    with naming(path):
        system = begin_disk_call()
        place = Resolver(system).place(text, dir_fd)
        node = _existing(place)
        # The path ends with "/", "." or "..", so it cannot name a file that ``unlink`` could remove.
        if place.has_slash or not place.is_entry:
            raise os_error(errno.EISDIR if isinstance(node, Directory) else errno.ENOTDIR)
        _require_removable(system, place, node, as_directory=False)
        _require_simulated(node)  # a file of the real machine cannot be removed
        report_io("write", "unlink", place.path)
    system.set_entries(Edit(place.directory, place.name, node=None))


def rmdir(path: Any, *, dir_fd: int | None = None) -> None:
    """Stand in for ``os.rmdir``."""
    text = parse(path)
    with naming(path):
        system = begin_disk_call()
        place = Resolver(system).place(text, dir_fd)
        # The path is the root, or ends with "." or "..".
        if not place.is_entry:
            raise os_error(_RMDIR_ERRORS[place.name])
        node = _existing(place)
        _require_removable(system, place, node, as_directory=True)
        _require_empty(node)
        report_io("write", "rmdir", place.path)
    system.set_entries(Edit(place.directory, place.name, node=None))


def rename(src: Any, dst: Any, *, src_dir_fd: int | None = None, dst_dir_fd: int | None = None) -> None:
    """Stand in for ``os.rename`` and ``os.replace``."""
    old_text = parse(src)
    new_text = parse(dst)
    with naming(src, dst):
        system = begin_disk_call()
        old = Resolver(system).place(old_text, src_dir_fd)
        new = Resolver(system).place(new_text, dst_dir_fd)
        # The root, "." and ".." can be neither renamed nor replaced.
        if not (old.is_entry and new.is_entry):
            raise os_error(errno.EBUSY)
        node = _existing(old)
        replaced = new.get()
        _require_valid_move(old, new, node, replaced)
        if replaced is node:  # both paths are names of one file, so there is nothing to do
            return
        _require_permitted_move(system, old, new, node, replaced)
        report_io("write", "rename", f"{old.path} to {new.path}")
    # One atomic change removes the old name and sets the new one.
    system.set_entries(Edit(old.directory, old.name, node=None), Edit(new.directory, new.name, node))


def _require_valid_move(old: Place, new: Place, node: Node, replaced: Node | None) -> None:
    """Raise ``OSError`` if the paths do not allow ``node`` to move from ``old`` to ``new``.

    ``replaced`` is the node that is at ``new`` so far, or None.
    """
    if not new.directory.links:  # the directory has been removed
        raise os_error(errno.ENOENT)
    # Only the path of a directory may end with a slash.
    if not isinstance(node, Directory) and (old.has_slash or new.has_slash):
        raise os_error(errno.ENOTDIR)
    if new.directory.is_within(node):  # a directory would move into itself
        raise os_error(errno.EINVAL)
    # The directory to replace contains the source, so it is not empty.
    if replaced is not None and old.directory.is_within(replaced):
        raise os_error(errno.ENOTEMPTY)


def _require_permitted_move(
    system: FileSystem, old: Place, new: Place, node: Node, replaced: Node | None
) -> None:
    """Raise ``OSError`` unless the caller may move ``node`` from ``old`` to ``new``.

    ``replaced`` is the node that is at ``new`` so far, or None. The order of the checks is that of Linux.
    """
    is_directory = isinstance(node, Directory)
    _require_removable(system, old, node, as_directory=is_directory)
    require_creatable(system, new)
    if replaced is not None:  # a directory can only replace a directory, and a file only a file
        _require_removable(system, new, replaced, as_directory=is_directory)
    if is_directory and old.directory is not new.directory:
        require(system, node, os.W_OK)  # its entry ".." changes
    if replaced is not None:
        _require_empty(replaced)
    _require_simulated(node)  # a file of the real machine cannot be renamed


def readlink(path: Any, *, dir_fd: int | None = None) -> Any:
    """Stand in for ``os.readlink``."""
    with naming(path):
        node = look_up(parse(path), dir_fd, follow=False)
        if node.kind != stat.S_IFLNK:
            raise os_error(errno.EINVAL)
    return os.fsencode(node.target) if isinstance(os.fspath(path), bytes) else node.target


def _directory(path: Any, wanted: int) -> Directory:
    """Return the directory at a path or descriptor, if the caller has the ``wanted`` permissions for it.

    ``look_up`` begins the system call, so the caller can be preempted or killed here.
    """
    with naming(path):
        node = look_up(path)
        if not isinstance(node, Directory):
            raise os_error(errno.ENOTDIR)
        require(current_file_system(), node, wanted)
    return node


def chdir(path: Any) -> None:
    """Stand in for ``os.chdir`` and ``os.fchdir``."""
    current_kernel().state().directory = _directory(path, os.X_OK)


def getcwd() -> str:
    """Stand in for ``os.getcwd``."""
    directory = working_directory()
    if not directory.links:  # it has been removed
        raise os_error(errno.ENOENT)
    return directory.path


def _list(path: Any) -> tuple[Directory, list[Any]]:
    """Read the directory at a path or descriptor. Return it and its names, which are bytes if ``path`` is."""
    if isinstance(path, int):
        wanted = os.F_OK  # no permission, because it was checked when the descriptor was opened
    else:
        wanted = os.R_OK
    directory = _directory(path, wanted)
    system = current_file_system()
    system.note_access(directory)
    with naming(path):  # listing a directory of the real machine can fail
        names = system.listing(directory)
    if isinstance(path, bytes):
        return directory, [os.fsencode(name) for name in names]
    return directory, names


def _listed_path(path: Any) -> Any:
    """Convert the argument of ``listdir`` or ``scandir`` to a string, bytes or a descriptor."""
    if path is None:
        return "."
    if isinstance(path, int):
        return path
    return os.fspath(path)


def listdir(path: Any = None) -> list[Any]:
    """Stand in for ``os.listdir``. The seed chooses the order."""
    _, names = _list(_listed_path(path))
    return names


class _Entry:
    """Stands in for ``os.DirEntry``. Like that, it knows the file type and caches the results of ``stat``."""

    def __init__(self, directory: Any, name: Any, node: Node) -> None:
        self._dir_fd = directory if isinstance(directory, int) else None
        self.name = name
        self.path = name if isinstance(directory, int) else posixpath.join(directory, name)
        self._node = node
        self._results: dict[bool, os.stat_result] = {}  # of ``stat``, by whether it followed a link

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Satisfy ``isinstance(entry, os.DirEntry)``. That class cannot be subclassed."""
        return _RealEntry

    def __repr__(self) -> str:
        return f"<DirEntry {self.name!r}>"

    def __reduce_ex__(self, protocol: object) -> NoReturn:
        raise TypeError("cannot pickle 'posix.DirEntry' object")

    def __fspath__(self) -> Any:
        return self.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        follow = bool(follow_symlinks) and self.is_symlink()
        if follow not in self._results:
            self._results[follow] = status(self.path, dir_fd=self._dir_fd, follow_symlinks=follow)
        return self._results[follow]

    def inode(self) -> int:
        return self._node.number

    def _kind(self, follow: bool) -> int:
        """Return the file type. With ``follow``, a symbolic link has that of its target, if that exists."""
        if follow and self.is_symlink():
            with suppress(FileNotFoundError):
                return stat.S_IFMT(self.stat().st_mode)
        return self._node.kind

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return self._kind(follow_symlinks) == stat.S_IFDIR

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return self._kind(follow_symlinks) == stat.S_IFREG

    def is_symlink(self) -> bool:
        return self._node.kind == stat.S_IFLNK

    def is_junction(self) -> bool:
        return False


class scandir(Iterator[_Entry]):
    """Stands in for ``os.scandir``. It reads the whole directory at once, as Linux does with a small one."""

    def __init__(self, path: Any = None) -> None:
        path = _listed_path(path)
        directory, names = _list(path)
        entries = []
        for name in names:
            node = directory.get(os.fsdecode(name))
            # A listed name has no node if it is that of a real file whose metadata cannot be read.
            if node is not None:
                entries.append(_Entry(path, name, node))
        self._entries = iter(entries)  # those that have not been returned yet

    def __next__(self) -> _Entry:
        return next(self._entries)

    def __enter__(self) -> scandir:
        return self

    def close(self, *_: object) -> None:
        self._entries = iter(())

    __exit__ = close
