"""Stand-ins for the functions of ``os`` that list, create, rename and remove names.

Each call makes its checks in the order of Linux, so that a call with several faults gets the same error.

The calls that change a name have the same steps. ``begin_disk_call`` starts the system call. After the
checks, ``report_io`` announces the change, so that a simulated fault can fail the call or kill the process
before it takes effect. ``FileSystem.set_entries`` then makes the change.

A *location* is a directory and a name in it, which need not exist.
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
from ..nodes import Directory, FileNode
from .file_system import ROOT_UID, EntryEdit, FileSystem
from .metadata import look_up, status
from .paths import (
    PATH_MAX,
    Location,
    PathResolver,
    current_file_system,
    decode_path,
    filename_in_errors,
    find_node,
    require_permission,
    working_directory,
)

__tracebackhide__ = True  # hide these frames in pytest tracebacks

_RealDirEntry: Final = os.DirEntry
_MKDIR_MODE_BITS: Final = 0o777 | stat.S_ISVTX  # Linux ignores the set-ID bits
_SOCKET_PATH_MAX: Final = 107  # in bytes
#: The errno of ``rmdir`` if the last component is no ordinary name. "" stands for the root.
_RMDIR_ERRORS: Final = {"": errno.EBUSY, ".": errno.EINVAL, "..": errno.ENOTEMPTY}


def inject_disk_faults(file_system: FileSystem, *, allocates: bool = False) -> None:
    """Count a disk operation, and let a fault that is due at this operation crash the host or fail the call.

    Args:
        allocates: The operation needs new blocks, so it can fail with ENOSPC. All other failures are EIO.
    """
    current_process().disk_operation()  # raises ``ProcessDied`` after a crash
    error = file_system.disk.random_error()  # ENOSPC or EIO, regardless of the operation
    if error is None:
        return
    if allocates and error.errno == errno.ENOSPC:
        raise disk_error(errno.ENOSPC)
    raise disk_error(errno.EIO)


def begin_disk_call() -> FileSystem:
    """Begin a system call that uses the disk, and return the caller's file system."""
    system_call()
    file_system = current_file_system()
    inject_disk_faults(file_system)
    return file_system


def require_creatable(file_system: FileSystem, location: Location) -> None:
    """Raise ``OSError`` unless the caller may add an entry to the directory of ``location``."""
    if not location.directory.links:  # the directory has been removed
        raise os_error(errno.ENOENT)
    require_permission(file_system, location.directory, os.W_OK | os.X_OK)


def _locate_new_entry(
    file_system: FileSystem, path: str, dir_fd: int | None, *, for_directory: bool = False
) -> Location:
    """Resolve the path of a new entry. Raise ``OSError`` if it exists or the caller may not create it."""
    location = PathResolver(file_system).locate(path, dir_fd)
    if location.find_node() is not None:
        raise os_error(errno.EEXIST)
    # Only the path of a new directory may end with a slash.
    if location.has_trailing_slash and not for_directory:
        raise os_error(errno.ENOENT)
    require_creatable(file_system, location)
    return location


def _existing_node(location: Location) -> FileNode:
    """Return the node at a location, or raise ``FileNotFoundError``."""
    node = location.find_node()
    if node is None:
        raise os_error(errno.ENOENT)
    return node


def _require_removable(
    file_system: FileSystem, location: Location, node: FileNode, *, as_directory: bool
) -> None:
    """Raise ``OSError`` unless the caller may remove ``node`` from its ``location``.

    Args:
        as_directory: The node must be a directory, as for ``rmdir``. Otherwise it must not be one.
    """
    require_permission(file_system, location.directory, os.W_OK | os.X_OK)
    # In a sticky directory such as /tmp, only root, the directory's owner and the node's owner may remove an
    # entry. Files of the real machine are exempt from permission checks.
    is_sticky = location.directory.attributes.mode & stat.S_ISVTX
    allowed_users = (ROOT_UID, location.directory.attributes.uid, node.attributes.uid)
    is_real_file = node.real_path is not None
    if is_sticky and not is_real_file and file_system.uid not in allowed_users:
        raise os_error(errno.EPERM)
    is_directory = isinstance(node, Directory)
    if as_directory and not is_directory:
        raise os_error(errno.ENOTDIR)
    if is_directory and not as_directory:
        raise os_error(errno.EISDIR)


def _reject_real_directory_or_device(node: FileNode) -> None:
    """Raise ``OSError`` (EROFS) if the node shows a real directory or device, whose name cannot change."""
    if node.real_path is not None and node.kind not in (stat.S_IFREG, stat.S_IFLNK):
        raise OSError(errno.EROFS, "Real directories and devices are read-only in a simulation")


def _reject_nonempty_directory(node: FileNode) -> None:
    """Raise ``OSError`` if the node is a directory that ``rmdir`` or ``rename`` must not remove.

    That is one with entries (ENOTEMPTY), or one of the real machine, which hosts can only read (EROFS).
    """
    if isinstance(node, Directory):
        # ``entries`` is a shortcut. It lacks the real files that no program has looked up, unlike ``names``.
        if node.entries or node.names():
            raise os_error(errno.ENOTEMPTY)
        _reject_real_directory_or_device(node)


def mkdir(path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
    """Stand in for ``os.mkdir``."""
    decoded_path = decode_path(path)
    mode = operator.index(mode)
    with filename_in_errors(path):
        file_system = begin_disk_call()
        location = _locate_new_entry(file_system, decoded_path, dir_fd, for_directory=True)
        report_io("write", "mkdir", location.path)
    permissions = mode & _MKDIR_MODE_BITS & ~current_kernel().state().umask
    node = file_system.create_unnamed(location.directory, stat.S_IFDIR | permissions)
    file_system.set_entries(EntryEdit(location.directory, location.name, node))


def mknod(path: Any, mode: int = 0o600, device: int = 0, *, dir_fd: int | None = None) -> None:
    """Stand in for ``os.mknod``. It creates a regular file, a named pipe or the file of a Unix socket."""
    decoded_path = decode_path(path)
    # A mode without a file type means a regular file.
    kind = stat.S_IFMT(mode) or stat.S_IFREG
    if kind not in (stat.S_IFREG, stat.S_IFIFO, stat.S_IFSOCK):
        refuse(f"os.mknod({decoded_path!r})", "devices are not simulated")
    file_system = begin_disk_call()
    _create_empty_node(file_system, decoded_path, kind | stat.S_IMODE(mode), dir_fd)


def _create_empty_node(file_system: FileSystem, path: str, mode: int, dir_fd: int | None = None) -> FileNode:
    """Create an empty node within a system call that has begun. ``mode`` includes the file type."""
    location = _locate_new_entry(file_system, path, dir_fd)
    report_io("write", "mknod", location.path)
    node = file_system.create_unnamed(location.directory, mode & ~current_kernel().state().umask)
    file_system.set_entries(EntryEdit(location.directory, location.name, node))
    return node


def unix_socket_name(path: str, *, creates: bool) -> str:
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
    file_system = current_file_system()
    try:
        if creates:
            node = _create_empty_node(file_system, decode_path(path), stat.S_IFSOCK | 0o777)
        else:
            node = find_node(path)
            # Connecting to a socket needs write permission on its file.
            require_permission(file_system, node, os.W_OK)
    except FileExistsError:  # for example, a restarted server has not removed the file of its old socket
        raise os_error(errno.EADDRINUSE) from None
    return str(node.number)


def mkfifo(path: Any, mode: int = 0o666, *, dir_fd: int | None = None) -> None:
    """Stand in for ``os.mkfifo``. The pipe has a name and metadata, but opening it is refused."""
    mknod(path, stat.S_IFIFO | stat.S_IMODE(mode), dir_fd=dir_fd)


def symlink(src: Any, dst: Any, target_is_directory: bool = False, *, dir_fd: int | None = None) -> None:
    """Stand in for ``os.symlink``."""
    target = os.fsencode(decode_path(src))
    link_path = decode_path(dst)
    with filename_in_errors(src, dst):
        file_system = begin_disk_call()
        if not target:
            raise os_error(errno.ENOENT)
        if len(target) >= PATH_MAX:
            raise os_error(errno.ENAMETOOLONG)
        location = _locate_new_entry(file_system, link_path, dir_fd)
        report_io("write", "symlink", location.path)
    node = file_system.create_unnamed(location.directory, stat.S_IFLNK | 0o777)
    # The contents of a link's node are its target.
    node.set_initial_contents(target)
    file_system.set_entries(EntryEdit(location.directory, location.name, node))


def link(
    src: Any,
    dst: Any,
    *,
    src_dir_fd: int | None = None,
    dst_dir_fd: int | None = None,
    follow_symlinks: bool = True,
) -> None:
    """Stand in for ``os.link``."""
    old_path = decode_path(src)
    new_path = decode_path(dst)
    # Without descriptors, older versions of Python call link(2), which never follows a symbolic link.
    has_dir_fd = src_dir_fd is not None or dst_dir_fd is not None
    if sys.version_info < (3, 14) and not has_dir_fd:
        follow_symlinks = False
    with filename_in_errors(src, dst):
        file_system = begin_disk_call()
        node = find_node(old_path, src_dir_fd, follow_symlinks)
        location = _locate_new_entry(file_system, new_path, dst_dir_fd)
        if isinstance(node, Directory):
            raise os_error(errno.EPERM)
        # A file of the real machine counts as being on another device, and hard links cannot cross devices.
        if node.real_path is not None:
            raise os_error(errno.EXDEV)
        report_io("write", "link", f"{node.path} to {location.path}")
    file_system.set_entries(EntryEdit(location.directory, location.name, node))


def remove(path: Any, *, dir_fd: int | None = None) -> None:
    """Stand in for ``os.remove`` and ``os.unlink``."""
    decoded_path = decode_path(path)
    with filename_in_errors(path):
        file_system = begin_disk_call()
        location = PathResolver(file_system).locate(decoded_path, dir_fd)
        node = _existing_node(location)
        # The path ends with "/", "." or "..", so it cannot name a file that ``unlink`` could remove.
        if location.has_trailing_slash or not location.has_ordinary_name:
            raise os_error(errno.EISDIR if isinstance(node, Directory) else errno.ENOTDIR)
        _require_removable(file_system, location, node, as_directory=False)
        _reject_real_directory_or_device(node)
        report_io("write", "unlink", location.path)
    file_system.set_entries(EntryEdit(location.directory, location.name, node=None))


def rmdir(path: Any, *, dir_fd: int | None = None) -> None:
    """Stand in for ``os.rmdir``."""
    decoded_path = decode_path(path)
    with filename_in_errors(path):
        file_system = begin_disk_call()
        location = PathResolver(file_system).locate(decoded_path, dir_fd)
        if not location.has_ordinary_name:  # it is the root, "." or "..", each with its own errno
            raise os_error(_RMDIR_ERRORS[location.name])
        node = _existing_node(location)
        _require_removable(file_system, location, node, as_directory=True)
        _reject_nonempty_directory(node)
        report_io("write", "rmdir", location.path)
    file_system.set_entries(EntryEdit(location.directory, location.name, node=None))


def rename(src: Any, dst: Any, *, src_dir_fd: int | None = None, dst_dir_fd: int | None = None) -> None:
    """Stand in for ``os.rename`` and ``os.replace``."""
    old_path = decode_path(src)
    new_path = decode_path(dst)
    with filename_in_errors(src, dst):
        file_system = begin_disk_call()
        old = PathResolver(file_system).locate(old_path, src_dir_fd)
        new = PathResolver(file_system).locate(new_path, dst_dir_fd)
        # The root, "." and ".." can be neither renamed nor replaced.
        if not (old.has_ordinary_name and new.has_ordinary_name):
            raise os_error(errno.EBUSY)
        node = _existing_node(old)
        replaced_node = new.find_node()
        _require_compatible_paths(old, new, node, replaced_node)
        if replaced_node is node:  # both paths are names of one file, so there is nothing to do
            return
        _require_permitted_move(file_system, old, new, node, replaced_node)
        file_system.make_own_copy(node)  # the real disk does not have the file under its new name
        report_io("write", "rename", f"{old.path} to {new.path}")
    # One atomic change removes the old name and sets the new one.
    file_system.set_entries(
        EntryEdit(old.directory, old.name, node=None), EntryEdit(new.directory, new.name, node)
    )


def _require_compatible_paths(
    old: Location, new: Location, node: FileNode, replaced: FileNode | None
) -> None:
    """Raise ``OSError`` if the paths do not allow ``node`` to move from ``old`` to ``new``.

    ``replaced`` is the node that is at ``new`` so far, or None.
    """
    if not new.directory.links:  # the directory has been removed
        raise os_error(errno.ENOENT)
    # Only the path of a directory may end with a slash.
    if not isinstance(node, Directory) and (old.has_trailing_slash or new.has_trailing_slash):
        raise os_error(errno.ENOTDIR)
    if new.directory.is_within(node):  # a directory would move into itself
        raise os_error(errno.EINVAL)
    # The directory to replace contains the source, so it is not empty.
    if replaced is not None and old.directory.is_within(replaced):
        raise os_error(errno.ENOTEMPTY)


def _require_permitted_move(
    file_system: FileSystem, old: Location, new: Location, node: FileNode, replaced: FileNode | None
) -> None:
    """Raise ``OSError`` unless the caller may move ``node`` from ``old`` to ``new``.

    ``replaced`` is the node that is at ``new`` so far, or None. The order of the checks is that of Linux.
    """
    is_directory = isinstance(node, Directory)
    _require_removable(file_system, old, node, as_directory=is_directory)
    require_creatable(file_system, new)
    if replaced is not None:  # a directory can only replace a directory, and a file only a file
        _require_removable(file_system, new, replaced, as_directory=is_directory)
    if is_directory and old.directory is not new.directory:
        require_permission(file_system, node, os.W_OK)  # its entry ".." changes
    if replaced is not None:
        _reject_nonempty_directory(replaced)
    _reject_real_directory_or_device(node)


def readlink(path: Any, *, dir_fd: int | None = None) -> Any:
    """Stand in for ``os.readlink``. The result is bytes if ``path`` is."""
    with filename_in_errors(path):
        node = look_up(decode_path(path), dir_fd, follow=False)
        if node.kind != stat.S_IFLNK:
            raise os_error(errno.EINVAL)
    return os.fsencode(node.target) if isinstance(os.fspath(path), bytes) else node.target


def _accessible_directory(path: Any, permissions: int) -> Directory:
    """Return the directory at a path or descriptor, if the caller has these ``permissions`` for it.

    ``look_up`` begins the system call, so the caller can be preempted or killed here.
    """
    with filename_in_errors(path):
        node = look_up(path)
        if not isinstance(node, Directory):
            raise os_error(errno.ENOTDIR)
        require_permission(current_file_system(), node, permissions)
    return node


def chdir(path: Any) -> None:
    """Stand in for ``os.chdir`` and ``os.fchdir``."""
    current_kernel().state().directory = _accessible_directory(path, os.X_OK)


def getcwd() -> str:
    """Stand in for ``os.getcwd``."""
    directory = working_directory()
    if not directory.links:  # it has been removed
        raise os_error(errno.ENOENT)
    return directory.path


def _read_directory(path: Any) -> tuple[Directory, list[Any]]:
    """Read the directory at a path or descriptor. Return it and its names, which are bytes if ``path`` is."""
    if isinstance(path, int):
        permissions = os.F_OK  # no permission, because it was checked when the descriptor was opened
    else:
        permissions = os.R_OK
    directory = _accessible_directory(path, permissions)
    file_system = current_file_system()
    file_system.update_access_time(directory)
    with filename_in_errors(path):  # listing a directory of the real machine can fail
        names = file_system.listing(directory)
    if isinstance(path, bytes):
        return directory, [os.fsencode(name) for name in names]
    return directory, names


def _normalize_listing_argument(path: Any) -> Any:
    """Convert the argument of ``listdir`` or ``scandir`` to a string, bytes or a descriptor."""
    if path is None:
        return "."
    if isinstance(path, int):
        return path
    return os.fspath(path)


def listdir(path: Any = None) -> list[Any]:
    """Stand in for ``os.listdir``. The seed chooses the order."""
    _, names = _read_directory(_normalize_listing_argument(path))
    return names


class _DirEntry:
    """Stands in for ``os.DirEntry``. Like that, it knows the file type and caches the results of ``stat``."""

    def __init__(self, directory: Any, name: Any, node: FileNode) -> None:
        """Describe the entry ``name`` of ``directory``, the path or descriptor that ``scandir`` was given."""
        self.name = name
        self._dir_fd: int | None = None  # the directory to which ``path`` is relative, if it is open
        if isinstance(directory, int):
            self._dir_fd = directory
            self.path = name
        else:
            self.path = posixpath.join(directory, name)
        self._node = node
        self._cached_stats: dict[bool, os.stat_result] = {}  # by whether ``stat`` followed a link

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Satisfy ``isinstance(entry, os.DirEntry)``. That class cannot be subclassed."""
        return _RealDirEntry

    def __repr__(self) -> str:
        return f"<DirEntry {self.name!r}>"

    def __reduce_ex__(self, protocol: object) -> NoReturn:
        raise TypeError("cannot pickle 'posix.DirEntry' object")

    def __fspath__(self) -> Any:
        return self.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        """Return the entry's metadata. It is cached, separately for a symbolic link and for its target."""
        follows_link = bool(follow_symlinks) and self.is_symlink()
        if follows_link not in self._cached_stats:
            result = status(self.path, dir_fd=self._dir_fd, follow_symlinks=follows_link)
            self._cached_stats[follows_link] = result
        return self._cached_stats[follows_link]

    def inode(self) -> int:
        return self._node.number

    def _file_type(self, follow: bool) -> int:
        """Return the file type. With ``follow``, a symbolic link has that of its target, if that exists."""
        if follow and self.is_symlink():
            with suppress(FileNotFoundError):
                return stat.S_IFMT(self.stat().st_mode)
        return self._node.kind

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return self._file_type(follow_symlinks) == stat.S_IFDIR

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return self._file_type(follow_symlinks) == stat.S_IFREG

    def is_symlink(self) -> bool:
        return self._node.kind == stat.S_IFLNK

    def is_junction(self) -> bool:
        return False


class scandir(Iterator[_DirEntry]):
    """Stands in for ``os.scandir``. It reads the whole directory at once, as Linux does with a small one."""

    def __init__(self, path: Any = None) -> None:
        path = _normalize_listing_argument(path)
        directory, names = _read_directory(path)
        entries = []
        for name in names:
            node = directory.get(os.fsdecode(name))
            # A listed name has no node if it is that of a real file whose metadata cannot be read.
            if node is not None:
                entries.append(_DirEntry(path, name, node))
        self._entries = iter(entries)  # those that have not been returned yet

    def __next__(self) -> _DirEntry:
        return next(self._entries)

    def __enter__(self) -> scandir:
        return self

    def close(self, *_: object) -> None:
        """Discard the remaining entries. The arguments are those of ``__exit__``."""
        self._entries = iter(())

    __exit__ = close
