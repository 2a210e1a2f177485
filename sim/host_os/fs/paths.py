"""Path resolution and permission checks, as in path_resolution(7). Nothing here begins a system call.

Permissions are checked for the user who runs the test, as on Linux, so root passes almost every check. Real
files and directories are exempt, because a host changes only its own copy of them.

A *real* file is one of the machine on which the test runs. A simulated host sees it until it makes its own
copy in order to change it. A *description* is what a descriptor refers to, as in POSIX.
"""

from __future__ import annotations

import errno
import operator
import os
import stat
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from ...world.world import SimMachine
from ..kernel import Description, Kernel, current_kernel, current_process, machine_of, os_error
from ..nodes import Directory, Node
from .file_system import HOME, ROOT_UID, FileSystem

__all__ = [
    "NAME_MAX",
    "PATH_MAX",
    "NodeDescription",
    "Place",
    "Resolver",
    "current_file_system",
    "find_node",
    "is_permitted",
    "naming",
    "parse",
    "real_file",
    "real_node",
    "require",
    "working_directory",
]

NAME_MAX: Final = 255  # the longest name, in bytes
PATH_MAX: Final = 4096  # the longest path with its final NUL, in bytes
_MAX_LINKS: Final = 40  # how many symbolic links the resolution of one path may follow
_CHARACTER_BYTES_MAX: Final = 4  # in UTF-8; a short string needs no encoding to check its length
_EXECUTE_BITS: Final = stat.S_IXUSR | stat.S_IXGRP | stat.S_IXOTH


class NodeDescription(Description):
    """A description that refers to a node of the file system."""

    node: Node


def current_file_system() -> FileSystem:
    """Return the file system of the caller's host. The first call on a host creates it."""
    machine = machine_of(current_process())
    mounted = machine.disk.mounted
    if isinstance(mounted, FileSystem):
        return mounted
    kernel = current_kernel()
    # The constructor stores the new file system in ``machine.disk.mounted``. Its last argument lets the file
    # system find out which of its files the host's processes have open.
    file_system = FileSystem(machine, kernel.durations, lambda: _open_nodes(kernel, machine))
    # A run can start with the files that the host had in an earlier run.
    if machine.name in kernel.saved_files:
        file_system.restore(kernel.saved_files[machine.name])
    return file_system


def _open_nodes(kernel: Kernel, machine: SimMachine) -> Iterator[Node]:
    """Yield the nodes that the live processes of a host have open, once per descriptor."""
    for description in kernel.descriptors.values():
        if isinstance(description, NodeDescription):
            process = description.process
            if process.host is machine and process.alive:
                yield description.node


def working_directory() -> Directory:
    """Return the working directory of the calling process."""
    return current_kernel().state().directory or current_file_system().home


class naming:
    """A context manager that sets ``filename`` and ``filename2`` of an ``OSError`` to the given paths."""

    def __init__(self, *paths: Any) -> None:
        self._paths = paths

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, _: object) -> None:
        if isinstance(error, OSError):
            for field, path in zip(("filename", "filename2"), self._paths, strict=False):
                setattr(error, field, os.fspath(path) if isinstance(path, os.PathLike) else path)


def parse(path: Any) -> str:
    """Return a path as a string. Raise ``TypeError`` or ``ValueError`` as the functions of ``os`` do."""
    if type(path) is str and path.isascii():  # the fast path
        text = path
    else:
        # Encoding accepts bytes and path objects too, and rejects a string that no file name can represent.
        text = os.fsdecode(os.fsencode(path))
    if "\0" in text:
        raise ValueError("embedded null byte")
    return text


def is_permitted(system: FileSystem, node: Node, wanted: int) -> bool:
    """Return whether the user has the ``wanted`` permissions, a sum of ``os.R_OK``, ``W_OK`` and ``X_OK``."""
    mode, uid, gid, _ = node.attributes
    # Root has every permission. So does any user for a file of the real machine, because a host changes only
    # its own copy of that. In both cases, executing a file still requires one of its execute bits.
    if system.uid == ROOT_UID or node.real is not None:
        if wanted & os.X_OK and node.kind != stat.S_IFDIR:
            return bool(mode & _EXECUTE_BITS)
        return True
    # Exactly one class applies: owner, group or others. The shift aligns its three bits with ``wanted``.
    if uid == system.uid:
        granted = (mode & stat.S_IRWXU) >> 6
    elif gid in system.groups:
        granted = (mode & stat.S_IRWXG) >> 3
    else:
        granted = mode & stat.S_IRWXO
    return granted & wanted == wanted


def require(system: FileSystem, node: Node, wanted: int) -> None:
    """Raise ``PermissionError`` unless ``is_permitted``."""
    if not is_permitted(system, node, wanted):
        raise os_error(errno.EACCES)


class Place(NamedTuple):
    """A path that is resolved up to its last component: a directory, and a name that need not exist in it.

    ``name`` is "" for the path "/".
    """

    directory: Directory
    name: str
    has_slash: bool  # the path ends with a slash, so it must name a directory

    @property
    def is_entry(self) -> bool:
        """Whether the name can be created or removed."""
        return self.name not in ("", ".", "..")

    @property
    def path(self) -> str:
        """The absolute path, without symbolic links."""
        return f"{self.directory.path.rstrip('/')}/{self.name}"

    def get(self) -> Node | None:
        """Return the node at this place, or None. Raise ENAMETOOLONG if no entry can have the name."""
        directory = self.directory
        if not self.is_entry:  # the name is "", "." or ".."
            if self.name == ".." and directory.parent is not None:
                return directory.parent
            return directory  # this includes ".." in the root, which is its own parent
        # The limit is in bytes. Encoding is slow, so skip it for a name with too few characters to matter.
        may_be_too_long = len(self.name) > NAME_MAX // _CHARACTER_BYTES_MAX
        # In a removed directory, Linux reports every name as missing, even one that is too long.
        is_removed = not directory.links
        if may_be_too_long and not is_removed and len(os.fsencode(self.name)) > NAME_MAX:
            raise os_error(errno.ENAMETOOLONG)
        return directory.get(self.name)


class Resolver:
    """Resolves one path. Its methods raise ``OSError`` without a file name."""

    def __init__(self, system: FileSystem) -> None:
        self._system = system
        self._links = 0  # how many symbolic links it has followed

    def place(self, path: str, dir_fd: int | None) -> Place:
        """Resolve all components but the last. A relative path starts at ``dir_fd``, if that is given."""
        if not path:
            raise os_error(errno.ENOENT)
        # The first comparison avoids encoding a path that has too few characters to be too long.
        if len(path) >= PATH_MAX // _CHARACTER_BYTES_MAX and len(os.fsencode(path)) >= PATH_MAX:
            raise os_error(errno.ENAMETOOLONG)
        if dir_fd is None or path[0] == "/":
            return self._walk(working_directory(), path)
        opened = current_kernel().find(operator.index(dir_fd))
        if not (isinstance(opened, NodeDescription) and isinstance(opened.node, Directory)):
            raise os_error(errno.ENOTDIR)
        return self._walk(opened.node, path)

    def _walk(self, directory: Directory, path: str) -> Place:
        """Resolve all components but the last. A relative path starts at ``directory``."""
        if path[0] == "/":
            directory = self._system.root
        components = [name for name in path.split("/") if name]
        last = components.pop() if components else ""
        for name in components:
            require(self._system, directory, os.X_OK)
            # ``has_slash`` makes the lookup raise ENOTDIR unless it finds a directory.
            child = self.node(Place(directory, name, has_slash=True), follow=True)
            assert isinstance(child, Directory)
            directory = child
        # Looking up the last name needs search permission too. The path "/" has no name to look up.
        if last:
            require(self._system, directory, os.X_OK)
        return Place(directory, last, has_slash=path[-1] == "/")

    def follow_link(self, place: Place, link: Node) -> Place:
        """Return the place to which the symbolic link at ``place`` points."""
        self._links += 1
        if self._links > _MAX_LINKS:
            raise os_error(errno.ELOOP)
        target = self._walk(place.directory, link.target)
        return target._replace(has_slash=True) if place.has_slash else target

    def node(self, place: Place, *, follow: bool) -> Node:
        """Return the node at a place. ``follow`` tells whether to follow a symbolic link there."""
        node = place.get()
        # A trailing slash makes Linux follow the link even for a call such as ``lstat``.
        while node is not None and node.kind == stat.S_IFLNK and (follow or place.has_slash):
            place = self.follow_link(place, node)
            node = place.get()
        if node is None:
            raise os_error(errno.ENOENT)
        if place.has_slash and node.kind != stat.S_IFDIR:
            raise os_error(errno.ENOTDIR)
        return node


def find_node(path: Any, dir_fd: int | None = None, follow: bool = True) -> Node:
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
    resolver = Resolver(current_file_system())
    place = resolver.place(parse(path), dir_fd)
    return resolver.node(place, follow=follow)


def real_node(path: Any, dir_fd: int | None = None, follow: bool = True) -> Node | None:
    """Return the node at ``path`` if it shows a file or directory of the real machine.

    The result is None for the host's own files, for a missing file, and for a descriptor. This is no system
    call, so callers can use it to read real files without affecting the run.
    """
    if isinstance(path, int):
        return None
    text = parse(path)
    # Most paths are in the host's own directories, such as ``HOME``. Recognize those without a lookup.
    if text[:1] == "/":
        is_in_own_directory = text.startswith(f"{HOME}/")
    else:
        is_in_own_directory = working_directory().real is None
    if is_in_own_directory and dir_fd is None:
        return None
    try:
        node = find_node(text, dir_fd, follow)
    except OSError:
        return None
    # ``node.real`` is the path on the real machine, which the host's own nodes lack.
    return None if node.real is None else node


def real_file(path: Any) -> str | None:
    """Return the real path if ``path`` names a regular real file of which the host has no copy."""
    node = real_node(path)
    return node.real if node is not None and node.kind == stat.S_IFREG else None
