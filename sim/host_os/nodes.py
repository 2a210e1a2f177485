"""The inodes of a host's file system: files, directories and symbolic links, with their metadata.

The real file system lies below the simulated one. The first lookup of a real name copies its metadata into a
node, and the first ``open`` copies its contents. No code writes to the real file system.
"""

from __future__ import annotations

import os
import posixpath
import stat
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from ..engine.escape_guard import harness
from ..world.inode import Inode

__all__ = ["Attributes", "Directory", "Node"]


class Attributes(NamedTuple):
    """The metadata of which a power cut can restore an older version. ``mode`` includes the file type."""

    mode: int
    uid: int
    gid: int
    extended: tuple[tuple[str, bytes], ...] = ()


class Node:
    """An inode. Its timestamps are wall times in ns. ``parent`` and ``name`` give its most recent name."""

    def __init__(self, number: int, device: int, attributes: Attributes, now: int) -> None:
        self.number, self.device = number, device
        self.kind = stat.S_IFMT(attributes.mode)
        self.attributes = self.durable_attributes = attributes
        self.accessed = self.modified = self.changed = now
        self.links = 0
        self.parent: Directory | None = None
        self.name = ""
        self.contents = Inode(number)  # of a symbolic link: its target
        self.real: str | None = None  # the path of the real file, until the host has its own copy
        self.is_loaded = True  # False: ``contents`` has only the size of the real file
        self.logged = 0  # the ``Journal.stamp`` of the last change of its names, size or attributes
        self.resized = 0  # the ``Inode.written`` mark of its last truncation

    @property
    def path(self) -> str:
        """The absolute path under its most recent name."""
        names, node = [], self
        while node.parent is not None:
            names.append(node.name)
            node = node.parent
        return "/" + "/".join(reversed(names))

    @property
    def target(self) -> str:
        """The target of a symbolic link."""
        return os.fsdecode(self.contents.read(0, self.contents.size))

    def fill(self, data: bytes) -> None:
        """Give a new node durable contents."""
        self.contents.size, self.is_loaded = 0, True
        self.contents.write(0, data)
        self.contents.commit(self.contents.written)

    def load(self) -> None:
        """Copy the contents of the real file, once. Raise ``OSError`` if it cannot be read."""
        if self.real is not None and not self.is_loaded:
            with harness(), open(self.real, "rb") as file:
                self.fill(file.read())

    def durable_copy(self, copies: dict[Node, Node]) -> Node:
        """Return a copy of this node and all below it, in which everything is durable.

        Args:
            copies: Receives each node with its copy, so that hard links stay links.
        """
        if self not in copies:
            copy = copies[self] = type(self)(self.number, self.device, self.attributes, self.changed)
            copy.accessed = self.accessed
            copy.modified = self.modified
            copy.links = self.links
            copy.real = self.real
            if self.real is None or self.kind != stat.S_IFREG:
                copy.fill(self.contents.read(0, self.contents.size))
            else:
                copy.contents.size = self.contents.size
                copy.is_loaded = False
        return copies[self]

    def is_within(self, other: Node) -> bool:
        """Return whether this node is ``other`` or lies below it."""
        node: Node | None = self
        while node is not None and node is not other:
            node = node.parent
        return node is other


class Directory(Node):
    """A directory. ``entries`` is what programs see, and ``durable`` what every power cut leaves."""

    def __init__(self, number: int, device: int, attributes: Attributes, now: int) -> None:
        super().__init__(number, device, attributes, now)
        self.entries: dict[str, Node] = {}
        self.durable: dict[str, Node] = {}
        self._covered: set[str] = set()  # the real names that have been copied or hidden

    def get(self, name: str) -> Node | None:
        """Return the node of an entry, or None."""
        node = self.entries.get(name)
        if node is None and self.real is not None and name not in self._covered:
            if (node := _real_node(posixpath.join(self.real, name))) is not None:
                self.mount(name, node)
        return node

    def names(self) -> list[str]:
        """Return the names of all entries. Unless the directory is real, the oldest entry is the first."""
        if self.real is None:
            return list(self.entries)
        with harness():
            return sorted({*os.listdir(self.real)} - self._covered | {*self.entries})

    def mount(self, name: str, node: Node) -> None:
        """Add an entry that existed before the run. It hides a real one with the same name."""
        self._covered.add(name)
        self.entries[name] = self.durable[name] = node
        node.parent, node.name = self, name
        node.links = node.links or (2 if isinstance(node, Directory) else 1)

    def durable_copy(self, copies: dict[Node, Node]) -> Directory:
        copy = super().durable_copy(copies)
        assert isinstance(copy, Directory)
        for name, node in self.entries.items():
            copy.mount(name, node.durable_copy(copies))
        copy._covered |= self._covered
        return copy

    def walk(self) -> Iterator[tuple[str, Directory, str, Node]]:
        """Yield the path, directory, name and node of each entry below this root. Parents come first."""
        stack = [("", self)]
        while stack:
            prefix, directory = stack.pop()
            for name, node in directory.entries.items():
                yield f"{prefix}/{name}", directory, name, node
                if isinstance(node, Directory):
                    stack.append((f"{prefix}/{name}", node))


def _real_node(path: str) -> Node | None:
    with harness(), suppress(OSError):
        real = os.lstat(path)
        kind = Directory if stat.S_ISDIR(real.st_mode) else Node
        node = kind(real.st_ino, real.st_dev, Attributes(real.st_mode, real.st_uid, real.st_gid), 0)
        node.accessed, node.modified, node.changed = real.st_atime_ns, real.st_mtime_ns, real.st_ctime_ns
        node.real = path
        if node.kind == stat.S_IFLNK:
            node.fill(os.fsencode(os.readlink(path)))
        elif node.kind == stat.S_IFDIR:
            node.links = real.st_nlink
        else:
            node.contents.size, node.is_loaded = real.st_size, False
        return node
    return None
