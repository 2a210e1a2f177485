"""Path resolution and permission checks, as in path_resolution(7). Nothing here begins a system call.

Permissions are checked for the user who runs the test, as on Linux, so root passes almost every check. Real
files and directories are exempt, because a host changes only its own copy of them.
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
from .file_system import HOME, FileSystem

__all__ = [
    "NAME_MAX", "PATH_MAX", "NodeDescription", "Place", "Resolver", "current_file_system", "find_node",
    "is_permitted", "naming", "parse", "real_file", "real_node", "require", "working_directory",
]  # fmt: skip

#: The longest name, and the size of the longest path with its final NUL, in bytes.
NAME_MAX, PATH_MAX = 255, 4096
_MAX_LINKS: Final = 40


class NodeDescription(Description):
    """A description that refers to a node of the file system."""

    node: Node


def current_file_system() -> FileSystem:
    """Return the file system of the caller's host."""
    machine = machine_of(current_process())
    mounted = machine.disk.mounted
    if isinstance(mounted, FileSystem):
        return mounted
    kernel = current_kernel()
    file_system = FileSystem(machine, kernel.durations, lambda: _open_nodes(kernel, machine))
    if machine.name in kernel.saved_files:
        file_system.restore(kernel.saved_files[machine.name])
    return file_system


def _open_nodes(kernel: Kernel, machine: SimMachine) -> Iterator[Node]:
    for one in kernel.descriptors.values():
        if isinstance(one, NodeDescription) and one.process.host is machine and one.process.alive:
            yield one.node


def working_directory() -> Directory:
    """Return the working directory of the calling process."""
    return current_kernel().state().directory or current_file_system().home


class naming:
    """Adds the caller's one or two paths to an ``OSError`` that the body raises."""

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
    text = path if type(path) is str and path.isascii() else os.fsdecode(os.fsencode(path))
    if "\0" in text:
        raise ValueError("embedded null byte")
    return text


def is_permitted(system: FileSystem, node: Node, wanted: int) -> bool:
    """Return whether the user has the ``wanted`` permissions, a sum of ``os.R_OK``, ``W_OK`` and ``X_OK``."""
    mode, uid, gid, _ = node.attributes
    if system.uid == 0 or node.real is not None:
        return not wanted & os.X_OK or node.kind == stat.S_IFDIR or bool(mode & 0o111)
    granted = mode >> 6 if uid == system.uid else mode >> 3 if gid in system.groups else mode
    return granted & wanted == wanted


def require(system: FileSystem, node: Node, wanted: int) -> None:
    """Raise ``PermissionError`` unless ``is_permitted``."""
    if not is_permitted(system, node, wanted):
        raise os_error(errno.EACCES)


class Place(NamedTuple):
    """The last component of a path, in its directory. ``name`` is "" for the root."""

    directory: Directory
    name: str
    has_slash: bool  # the path ends with one

    @property
    def is_entry(self) -> bool:
        """Whether the name can be created or removed."""
        return self.name not in ("", ".", "..")

    @property
    def path(self) -> str:
        """The absolute path, without symbolic links."""
        return f"{self.directory.path.rstrip('/')}/{self.name}"

    def get(self) -> Node | None:
        """Return the node at this place, or None."""
        if not self.is_entry:
            return (self.directory.parent if self.name == ".." else None) or self.directory
        if self.directory.links and len(self.name) > NAME_MAX // 4 and len(os.fsencode(self.name)) > NAME_MAX:
            raise os_error(errno.ENAMETOOLONG)
        return self.directory.get(self.name)


class Resolver:
    """Resolves one path. Its methods raise ``OSError`` without a file name."""

    def __init__(self, system: FileSystem) -> None:
        self._system = system
        self._links = 0

    def place(self, path: str, dir_fd: int | None) -> Place:
        """Resolve all components but the last."""
        if not path:
            raise os_error(errno.ENOENT)
        if len(path) >= PATH_MAX // 4 and len(os.fsencode(path)) >= PATH_MAX:
            raise os_error(errno.ENAMETOOLONG)
        if dir_fd is None or path[0] == "/":
            return self._walk(working_directory(), path)
        opened = current_kernel().find(operator.index(dir_fd))
        if not (isinstance(opened, NodeDescription) and isinstance(opened.node, Directory)):
            raise os_error(errno.ENOTDIR)
        return self._walk(opened.node, path)

    def _walk(self, directory: Directory, path: str) -> Place:
        if path[0] == "/":
            directory = self._system.root
        *parents, last = [name for name in path.split("/") if name] or [""]
        for name in parents:
            require(self._system, directory, os.X_OK)
            found = self.node(Place(directory, name, True), follow=True)
            assert isinstance(found, Directory)
            directory = found
        if last:
            require(self._system, directory, os.X_OK)
        return Place(directory, last, path[-1] == "/")

    def through(self, place: Place, link: Node) -> Place:
        """Return the place to which the symbolic link at ``place`` points."""
        self._links += 1
        if self._links > _MAX_LINKS:
            raise os_error(errno.ELOOP)
        target = self._walk(place.directory, link.target)
        return target._replace(has_slash=True) if place.has_slash else target

    def node(self, place: Place, *, follow: bool) -> Node:
        """Return the node at a place. ``follow`` tells whether to follow a symbolic link there."""
        while (node := place.get()) is not None and node.kind == stat.S_IFLNK and (follow or place.has_slash):
            place = self.through(place, node)
        if node is None:
            raise os_error(errno.ENOENT)
        if place.has_slash and node.kind != stat.S_IFDIR:
            raise os_error(errno.ENOTDIR)
        return node


def find_node(path: Any, dir_fd: int | None = None, follow: bool = True) -> Node:
    """Return the node of a path or of a descriptor."""
    if isinstance(path, int):
        if dir_fd is not None or not follow:
            raise ValueError("a descriptor cannot be combined with dir_fd or follow_symlinks")
        if not isinstance(opened := current_kernel().find(path), NodeDescription):
            raise os_error(errno.EINVAL)
        return opened.node
    resolver = Resolver(current_file_system())
    return resolver.node(resolver.place(parse(path), dir_fd), follow=follow)


def real_node(path: Any, dir_fd: int | None = None, follow: bool = True) -> Node | None:
    """Return the node of a real file or directory, or None for any other path.

    Reading those is not a system call. Libraries cache such reads, and so make them only in the first run.
    """
    if isinstance(path, int):
        return None
    text = parse(path)
    is_at_home = text.startswith(f"{HOME}/") if text[:1] == "/" else working_directory().real is None
    if is_at_home and dir_fd is None:
        return None
    try:
        node = find_node(text, dir_fd, follow)
    except OSError:
        return None
    return None if node.real is None else node


def real_file(path: Any) -> str | None:
    """Return the real path if ``path`` names a regular real file of which the host has no copy."""
    node = real_node(path)
    return node.real if node is not None and node.kind == stat.S_IFREG else None
