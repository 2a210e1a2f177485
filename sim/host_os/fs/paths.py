"""Path resolution and permission checks, as in path_resolution(7). Nothing here begins a system call.

Permissions are checked for the user who runs the test, as on Linux, so root passes almost every check. Real
files and directories are exempt, because a host changes only its own copy of them.

A simulated host sees a real file until it makes its own copy in order to change it.
"""

from __future__ import annotations

import errno
import operator
import os
import stat
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from tercet.net.common.portable import IS_UNIX

from ...engine.escape_guard import NOT_ON_WINDOWS, refuse
from ...world.world import SimMachine
from ..kernel import Description, Kernel, current_kernel, current_process, machine_of, os_error
from ..nodes import Directory, FileNode
from .file_system import HOME, ROOT_UID, FileSystem

NAME_MAX: Final = 255  # the longest name, in bytes
PATH_MAX: Final = 4096  # the longest path with its final NUL, in bytes
_SYMLINKS_MAX: Final = 40  # how many symbolic links the resolution of one path may follow
_CHARACTER_BYTES_MAX: Final = 4  # in UTF-8
_EXECUTE_BITS: Final = stat.S_IXUSR | stat.S_IXGRP | stat.S_IXOTH


class NodeDescription(Description):
    """A description that refers to a node of the file system."""

    node: FileNode


def current_file_system() -> FileSystem:
    """Return the file system of the caller's host."""
    return file_system_of(machine_of(current_process()))


def file_system_of(machine: SimMachine) -> FileSystem:
    """Return the file system of a host. The first call creates it."""
    mounted = machine.disk.mounted
    if isinstance(mounted, FileSystem):
        return mounted
    kernel = current_kernel()
    # The constructor stores the new file system in ``machine.disk.mounted``.
    file_system = FileSystem(machine, kernel.durations, open_nodes=lambda: _open_nodes(kernel, machine))
    # A run can start with the files that the host had in an earlier run.
    if machine.name in kernel.saved_files:
        file_system.restore(kernel.saved_files[machine.name])
    return file_system


def _open_nodes(kernel: Kernel, machine: SimMachine) -> Iterator[FileNode]:
    """Yield the nodes that the live processes of a host have open, once per descriptor."""
    for description in kernel.descriptors.values():
        if isinstance(description, NodeDescription):
            process = description.process
            if process.host is machine and process.alive:
                yield description.node


def working_directory() -> Directory:
    """Return the working directory of the calling process."""
    return current_kernel().state().directory or current_file_system().home


class filename_in_errors:
    """A context manager that sets ``filename`` and ``filename2`` of an ``OSError`` to the given paths."""

    def __init__(self, *paths: Any) -> None:
        self._paths = paths

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, _: object) -> None:
        """Set ``filename`` of an ``OSError`` to the first path, and ``filename2`` to the second, if any."""
        if isinstance(error, OSError):
            for field, path in zip(("filename", "filename2"), self._paths, strict=False):
                setattr(error, field, os.fspath(path) if isinstance(path, os.PathLike) else path)


def decode_path(path: Any) -> str:
    """Return a path as a string. Raise ``TypeError`` or ``ValueError`` as the functions of ``os`` do."""
    if type(path) is str and path.isascii():  # the fast path
        decoded = path
    else:
        # Encoding accepts bytes and path objects too, and rejects a string that no file name can represent.
        decoded = os.fsdecode(os.fsencode(path))
    if "\0" in decoded:
        raise ValueError("embedded null byte")
    # On Windows, ``os.path`` and ``pathlib`` build paths with drives and backslashes. The paths of members do
    # not come here, because members use the ``Disk`` interface.
    if not IS_UNIX:
        refuse(f"a file operation on {decoded!r}", NOT_ON_WINDOWS)
    return decoded


def is_permitted(file_system: FileSystem, node: FileNode, wanted: int) -> bool:
    """Return whether the user has the ``wanted`` permissions, a sum of ``os.R_OK``, ``W_OK`` and ``X_OK``."""
    mode, uid, gid, _ = node.attributes
    # Root has every permission. So does any user for a file of the real machine, because a host changes only
    # its own copy of that. In both cases, executing a file still requires one of its execute bits.
    if file_system.uid == ROOT_UID or node.real_path is not None:
        executes_file = wanted & os.X_OK and node.kind != stat.S_IFDIR
        if executes_file:
            return bool(mode & _EXECUTE_BITS)
        return True
    # Exactly one class applies: owner, group or others. The shift aligns its three bits with ``wanted``.
    if uid == file_system.uid:
        granted = (mode & stat.S_IRWXU) >> 6
    elif gid in file_system.groups:
        granted = (mode & stat.S_IRWXG) >> 3
    else:
        granted = mode & stat.S_IRWXO
    return granted & wanted == wanted


def require_permission(file_system: FileSystem, node: FileNode, wanted: int) -> None:
    """Raise ``PermissionError`` unless the user has the ``wanted`` permissions, such as ``os.W_OK``."""
    if not is_permitted(file_system, node, wanted):
        raise os_error(errno.EACCES)


def _has_more_bytes_than(name: str, limit: int) -> bool:
    """Return whether a name or path is longer than ``limit`` bytes when it is encoded."""
    if len(name) * _CHARACTER_BYTES_MAX <= limit:  # it is short enough to skip the slow encoding
        return False
    return len(os.fsencode(name)) > limit


class Location(NamedTuple):
    """A path that is resolved up to its last component: a directory, and a name that need not exist in it.

    ``name`` is "" for the path "/".
    """

    directory: Directory
    name: str
    has_trailing_slash: bool  # the path ends with a slash, so it must name a directory

    @property
    def has_ordinary_name(self) -> bool:
        """Whether the name is one that can be created or removed, unlike the root, "." and ".."."""
        return self.name not in ("", ".", "..")

    @property
    def path(self) -> str:
        """The absolute path, without symbolic links."""
        return f"{self.directory.path.rstrip('/')}/{self.name}"

    def find_node(self) -> FileNode | None:
        """Return the node at this location, or None. Raise ENAMETOOLONG if no entry can have the name."""
        directory = self.directory
        if self.name == ".." and directory.parent is not None:
            return directory.parent
        if self.name in ("", ".", ".."):  # the root is its own parent
            return directory
        # In a removed directory, Linux reports every name as missing, even one that is too long.
        is_removed = directory.links == 0
        if not is_removed and _has_more_bytes_than(self.name, NAME_MAX):
            raise os_error(errno.ENAMETOOLONG)
        return directory.get(self.name)


class PathResolver:
    """Resolves one path. Its methods raise ``OSError`` without a file name."""

    def __init__(self, file_system: FileSystem) -> None:
        self._file_system = file_system
        self._links_followed = 0

    def locate(self, path: str, dir_fd: int | None) -> Location:
        """Resolve all components but the last. A relative path starts at ``dir_fd``, if that is given."""
        if not path:
            raise os_error(errno.ENOENT)
        if _has_more_bytes_than(path, PATH_MAX - 1):  # the limit includes the final NUL
            raise os_error(errno.ENAMETOOLONG)
        is_absolute = path[0] == "/"
        if dir_fd is None or is_absolute:  # Linux does not even check ``dir_fd`` for an absolute path
            return self.locate_from(working_directory(), path)
        opened = current_kernel().find(operator.index(dir_fd))
        if not (isinstance(opened, NodeDescription) and isinstance(opened.node, Directory)):
            raise os_error(errno.ENOTDIR)
        return self.locate_from(opened.node, path)

    def locate_from(self, directory: Directory, path: str) -> Location:
        """Resolve all components but the last. A relative path starts at ``directory``."""
        if path[0] == "/":
            directory = self._file_system.root
        components = [name for name in path.split("/") if name]
        last_name = components.pop() if components else ""  # the path "/" has no components
        for name in components:
            require_permission(self._file_system, directory, os.X_OK)
            # ``has_trailing_slash`` makes the lookup raise ENOTDIR unless it finds a directory.
            child = self.node_at(Location(directory, name, has_trailing_slash=True), follow=True)
            assert isinstance(child, Directory)
            directory = child
        # Looking up the last name needs search permission too.
        if last_name:
            require_permission(self._file_system, directory, os.X_OK)
        return Location(directory, last_name, has_trailing_slash=path[-1] == "/")

    def follow_link(self, location: Location, link: FileNode) -> Location:
        """Return the target of the symbolic link at ``location``. Raise ELOOP after too many links."""
        self._links_followed += 1
        if self._links_followed > _SYMLINKS_MAX:
            raise os_error(errno.ELOOP)
        target = self.locate_from(location.directory, link.target)
        # If the path of the link ends with a slash, its target must be a directory too.
        return target._replace(has_trailing_slash=True) if location.has_trailing_slash else target

    def node_at(self, location: Location, *, follow: bool) -> FileNode:
        """Return the node at a location. ``follow`` tells whether to follow a symbolic link there."""
        node = location.find_node()
        # A trailing slash makes Linux follow the link even for a call such as ``lstat``.
        follows_links = follow or location.has_trailing_slash
        while follows_links and node is not None and node.kind == stat.S_IFLNK:
            location = self.follow_link(location, node)
            node = location.find_node()
        if node is None:
            raise os_error(errno.ENOENT)
        if location.has_trailing_slash and node.kind != stat.S_IFDIR:
            raise os_error(errno.ENOTDIR)
        return node


def find_node(path: Any, dir_fd: int | None = None, follow: bool = True) -> FileNode:
    """Return the node of a path or of a descriptor.

    A relative path starts at the directory ``dir_fd``, if that is given. ``follow`` tells whether to follow a
    symbolic link in the last component.
    """
    if isinstance(path, int):
        if dir_fd is not None or not follow:
            raise ValueError("a descriptor cannot be combined with dir_fd or follow_symlinks")
        opened = current_kernel().find(path)
        # A pipe or socket has no node.
        if not isinstance(opened, NodeDescription):
            raise os_error(errno.EINVAL)
        return opened.node
    resolver = PathResolver(current_file_system())
    location = resolver.locate(decode_path(path), dir_fd)
    return resolver.node_at(location, follow=follow)


def find_real_node(path: Any, dir_fd: int | None = None, follow: bool = True) -> FileNode | None:
    """Return the node at ``path`` if it shows a file or directory of the real machine.

    The result is None for the host's own files, for a missing file, and for a descriptor. This is no system
    call, so callers can use it to read real files without affecting the run.
    """
    if isinstance(path, int):
        return None
    decoded_path = decode_path(path)
    if dir_fd is None and _starts_in_own_directory(decoded_path):  # the usual case needs no lookup
        return None
    try:
        node = find_node(decoded_path, dir_fd, follow)
    except OSError:
        return None
    # ``node.real_path`` is the path on the real machine, which the host's own nodes lack.
    return None if node.real_path is None else node


def _starts_in_own_directory(path: str) -> bool:
    """Return whether a path is below ``HOME``, or is relative to a working directory that is not real."""
    if path.startswith("/"):
        return path.startswith(f"{HOME}/")
    return working_directory().real_path is None


def real_path_of(path: Any) -> str | None:
    """Return the path on the real disk of the regular file that the calling host sees at ``path``.

    A simulated host can read the files of the real machine. Return None for any other file, including a real
    one that the host has replaced with its own copy.
    """
    node = find_real_node(path)
    return node.real_path if node is not None and node.kind == stat.S_IFREG else None
