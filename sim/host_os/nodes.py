"""The inodes of a host's file system: files, directories and symbolic links, with their metadata.

The real file system lies below the simulated one. The first lookup of a real name copies its metadata into a
node, and the first ``open`` copies its contents. No code writes to the real file system.

Code that reads the real file system does so in ``harness()``, which suspends the simulator's guard against
such access.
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


class Attributes(NamedTuple):
    """The metadata of which a power cut can restore an older version. ``mode`` includes the file type."""

    mode: int
    uid: int
    gid: int
    extended: tuple[tuple[str, bytes], ...] = ()


class FileNode:
    """An inode. Its timestamps are wall times in ns. ``parent`` and ``name`` give its most recent name."""

    def __init__(self, number: int, device: int, attributes: Attributes, now: int) -> None:
        """Create an empty node that is in no directory yet. ``now`` becomes all three of its timestamps."""
        self.number = number  # st_ino
        self.device = device  # st_dev
        self.kind = stat.S_IFMT(attributes.mode)  # the file type, such as S_IFREG
        self.attributes = attributes  # what programs see
        self.durable_attributes = attributes  # what a power cut leaves
        self.accessed = now  # st_atime
        self.modified = now  # st_mtime
        self.changed = now  # st_ctime
        self.links = 0  # st_nlink
        self.parent: Directory | None = None  # None for the root, and before the node has a name
        self.name = ""  # in ``parent``
        # The file's bytes, both cached and durable. For a symbolic link, they are its target.
        self.contents = Inode(number)
        self.real_path: str | None = None  # of the real file, until the host has its own copy
        # False while the bytes of a real file have not been read. ``contents`` then has only its size.
        self.is_loaded = True
        # The file system's journal numbers all changes. This is the number of the latest one that affected
        # this node's names, size or attributes, or 0. It tells an fsync how much of the journal to persist.
        self.last_change = 0
        # ``contents`` counts its writes and size changes. This is that count just after the latest truncation
        # or extension. A failed fsync can lose only the writes that came later.
        self.write_count_at_resize = 0

    @property
    def path(self) -> str:
        """The absolute path under its most recent name."""
        names = []
        node = self
        while node.parent is not None:
            names.append(node.name)
            node = node.parent
        return "/" + "/".join(reversed(names))

    @property
    def target(self) -> str:
        """The target of a symbolic link."""
        return os.fsdecode(self.contents.read(0, self.contents.size))

    def set_initial_contents(self, data: bytes) -> None:
        """Give a new node the contents ``data``, as if they had been on the disk before the run."""
        # The node of a real file already has a size, which need not be that of ``data``.
        self.contents.size = 0
        self.is_loaded = True
        self.contents.write(0, data)
        self.contents.commit(self.contents.written)  # makes all writes so far survive a power cut

    def load(self) -> None:
        """Copy the contents of the real file, once. Raise ``OSError`` if it cannot be read."""
        if self.real_path is not None and not self.is_loaded:
            with harness(), open(self.real_path, "rb") as file:
                self.set_initial_contents(file.read())

    def durable_copy(self, copies: dict[FileNode, FileNode]) -> FileNode:
        """Return a copy of this node as programs see it now, of which a power cut could lose nothing.

        Args:
            copies: The copies made so far, by their original. This method adds the new one.
        """
        # A file with several names (hard links) is reached through each of them, and must get one copy.
        if self in copies:
            return copies[self]
        copy = type(self)(self.number, self.device, self.attributes, self.changed)
        copies[self] = copy
        copy.accessed = self.accessed
        copy.modified = self.modified
        copy.links = self.links
        copy.real_path = self.real_path
        is_unchanged_real_file = self.real_path is not None and self.kind == stat.S_IFREG
        if is_unchanged_real_file:  # the copy reads the bytes from the real disk when a program opens it
            copy.contents.size = self.contents.size
            copy.is_loaded = False
        else:
            copy.set_initial_contents(self.contents.read(0, self.contents.size))
        return copy

    def is_within(self, other: FileNode) -> bool:
        """Return whether this node is ``other`` or lies below it."""
        node: FileNode | None = self
        while node is not None and node is not other:
            node = node.parent
        return node is other


class Directory(FileNode):
    """A directory. ``entries`` is what programs see, and ``durable_entries`` what every power cut leaves."""

    def __init__(self, number: int, device: int, attributes: Attributes, now: int) -> None:
        super().__init__(number, device, attributes, now)
        self.entries: dict[str, FileNode] = {}  # by name, oldest first; real entries appear on first lookup
        self.durable_entries: dict[str, FileNode] = {}  # those that have reached the disk
        # For these names, only ``entries`` counts, and the real directory is no longer consulted.
        self._overridden_real_names: set[str] = set()

    def get(self, name: str) -> FileNode | None:
        """Return the node of the entry ``name``, or None if there is none.

        If this directory shows a real one, the first lookup of a real entry creates a node for it.
        """
        node = self.entries.get(name)
        if node is not None or self.real_path is None:
            return node
        if name in self._overridden_real_names:  # a program has removed or renamed the real entry
            return None
        node = _node_from_real_file(posixpath.join(self.real_path, name))
        if node is not None:
            self.add_preexisting(name, node)
        return node

    def names(self) -> list[str]:
        """Return the names of all entries. Unless the directory is real, the oldest entry is the first."""
        if self.real_path is None:
            return list(self.entries)
        with harness():  # allows access to the real file system
            # A real entry that a program has removed or renamed must not reappear.
            real_names = set(os.listdir(self.real_path)) - self._overridden_real_names
            # Sorting keeps the run independent of the order in which the real file system lists names.
            return sorted(real_names | set(self.entries))

    def add_preexisting(self, name: str, node: FileNode) -> None:
        """Add an entry as if it had existed before the run, so that a power cut does not remove it.

        It hides a real entry with the same name.
        """
        self._overridden_real_names.add(name)
        self.entries[name] = node
        self.durable_entries[name] = node
        node.parent = self
        node.name = name
        # Keep the link count if the node has one, which it has taken from a real directory or from the node
        # that it is a copy of.
        if not node.links:
            node.links = 2 if isinstance(node, Directory) else 1  # a directory also has the entry "."

    def durable_copy(self, copies: dict[FileNode, FileNode]) -> Directory:
        """Return a copy of this directory and of all its entries, of which a power cut could lose nothing.

        Args:
            copies: The copies made so far, by their original. Hard links thus share one copy.
        """
        copy = super().durable_copy(copies)
        assert isinstance(copy, Directory)
        for name, node in self.entries.items():
            copy.add_preexisting(name, node.durable_copy(copies))
        # If the directory shows a real one, the real entries that programs have removed must not reappear.
        copy._overridden_real_names |= self._overridden_real_names
        return copy

    def walk(self) -> Iterator[tuple[str, Directory, str, FileNode]]:
        """Yield each entry below this directory, before any entries that it contains.

        Each item has the entry's path from this directory, the directory that contains it, its name there,
        and its node. Real entries that no program has looked up are omitted.
        """
        stack = [("", self)]
        while stack:
            prefix, directory = stack.pop()
            for name, node in directory.entries.items():
                yield f"{prefix}/{name}", directory, name, node
                if isinstance(node, Directory):
                    stack.append((f"{prefix}/{name}", node))


def _node_from_real_file(path: str) -> FileNode | None:
    """Return a new node with the metadata of a real file, or None if that cannot be read."""
    with harness(), suppress(OSError):  # ``harness`` allows access to the real file system
        status = os.lstat(path)
        node_class = Directory if stat.S_ISDIR(status.st_mode) else FileNode
        attributes = Attributes(status.st_mode, status.st_uid, status.st_gid)
        node = node_class(status.st_ino, status.st_dev, attributes, now=0)
        node.accessed = status.st_atime_ns
        node.modified = status.st_mtime_ns
        node.changed = status.st_ctime_ns
        node.real_path = path
        # Path resolution needs a link's target at once. A file's bytes are read only when it is opened.
        if node.kind == stat.S_IFLNK:
            node.set_initial_contents(os.fsencode(os.readlink(path)))
        elif node.kind == stat.S_IFDIR:
            # A directory's link count depends on its subdirectories, which are not loaded yet, so copy it.
            # Any other node gets the count 1 when it is added to its directory.
            node.links = status.st_nlink
        else:
            node.contents.size = status.st_size
            node.is_loaded = False
        return node
    return None
