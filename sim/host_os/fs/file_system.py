"""The file system that the programs of one host share: a tree of nodes on the host's ``SimDisk``.

The ``SimDisk`` supplies latency and faults. Its own flat table of files belongs to Tercet's members, and
programs do not see it. The methods here change the tree without checks; the system calls make those first.

The tree also shows the *real* files of the machine on which the test runs. A file that a program has created
or changed is the host's *own*.

A change is *durable* once it would survive a power cut. Until then, a change of names or attributes waits in
the journal, and a write waits in the file's ``contents``. The journal gives both kinds a *stamp*, which is a
sequence number. ``Node.logged`` is the stamp of the last change of a node's names, size or attributes. If the
journal ``is_ordered``, its changes become durable in the order of their stamps, as on ext4.
``contents.written`` counts a file's writes and size changes, and ``contents.commit(n)`` makes the first n of
them durable.
"""

from __future__ import annotations

import operator
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from hashlib import blake2b
from typing import Final, NamedTuple

from tercet.net.common.portable import credentials

from ...engine.engine import SECOND
from ...engine.seeds import stream
from ...world.journal import Journal
from ...world.world import SimMachine
from ..durations import Durations
from ..nodes import Attributes, Directory, Node
from .procfs import ProcDirectory

__all__ = ["HOME", "FileSystem", "SavedFiles"]

#: The working directory in which each process starts.
HOME: Final = "/data"
_EARLIEST_NS: Final = 1_700_000_000 * SECOND  # the timestamps of what exists at the start
_FIRST_NUMBER: Final = 1 << 40  # above the inode numbers of real files
#: Linux takes timestamps from a clock that advances once per tick, or in some cases from the exact one.
_TICKS_NS: Final = (1, 1_000_000, 4_000_000, 10_000_000)
_DAY_NS: Final = 86_400 * SECOND
_DEVICE: Final = 1  # ``st_dev`` of the host's own files


class _Seen(NamedTuple):
    """A node as programs saw it before or after a power cut."""

    node: Node
    attributes: Attributes
    data: bytearray
    size: int


class SavedFiles(NamedTuple):
    """A picklable copy of a host's files, for the same host in another run."""

    root: Directory
    last_number: int  # of an inode
    used: int  # bytes


class FileSystem:
    """The files of a host. Programs have the user and groups of the real process.

    Args:
        open_nodes: Returns the nodes that the host's processes have open.
    """

    def __init__(
        self, machine: SimMachine, durations: Durations, open_nodes: Callable[[], Iterable[Node]]
    ) -> None:
        self.machine = machine
        self.disk = machine.disk
        #: The changes of names and attributes that are not durable yet. Calling one makes it durable.
        self.journal = Journal[Callable[[], None]](machine.disk.model, operator.call)
        self.uid, self.gid, self.groups = credentials()
        self.rng = stream(machine.engine.seed, "file system", machine.name)
        # Real file systems differ in these properties, so the seed chooses them for each host. "hash" is
        # listed twice to make it the most likely order.
        self._tick = self.rng.choice(_TICKS_NS)  # the resolution of timestamps, in ns
        self._order = self.rng.choice(("hash", "hash", "oldest", "newest"))  # of the names in a listing
        self._salt = self.rng.randbytes(8)  # for the order "hash"
        self._durations = durations  # they advance the clock
        self._open_nodes = open_nodes
        self._number = _FIRST_NUMBER  # the latest inode number
        self._used = 0  # the bytes in the host's own files that have a name
        #: ``/``. It shows the real root directory, except for the names that are mounted here.
        self.root = Directory(2, _DEVICE, Attributes(stat.S_IFDIR | 0o755, 0, 0), _EARLIEST_NS)
        self.root.real = "/"
        self.root.links = 2
        # These directories start empty or simulated, so that programs do not see those of the real machine.
        self.home = self._mount(HOME[1:])
        self.devices = self._mount("dev")
        self._mount("proc", ProcDirectory)
        self._mount("sys")
        #: ``/dev/null``
        self.null = Node(3, _DEVICE, Attributes(stat.S_IFCHR | 0o666, 0, 0), _EARLIEST_NS)
        #: ``/dev/shm``, which a power cut empties.
        self._shared_memory = Directory(4, _DEVICE, Attributes(stat.S_IFDIR | 0o1777, 0, 0), _EARLIEST_NS)
        self._mount_devices()
        self.disk.mounted = self

    def _mount_devices(self) -> None:
        self.devices.mount("null", self.null)
        self.devices.mount("shm", self._shared_memory)

    def _mount(self, name: str, kind: type[Directory] = Directory) -> Directory:
        """Add an empty directory to the root. It hides a real one with the same name."""
        self._number += 1
        attributes = Attributes(stat.S_IFDIR | 0o755, self.uid, self.gid)
        directory = kind(self._number, _DEVICE, attributes, _EARLIEST_NS)
        self.root.mount(name, directory)
        return directory

    def save(self) -> SavedFiles:
        """Return a copy of the files as programs see them now."""
        return SavedFiles(self.root.durable_copy({}), self._number, self._used)

    def restore(self, saved: SavedFiles) -> None:
        """Give a new file system a durable copy of these files."""
        self.root = saved.root.durable_copy({})
        self._number = saved.last_number
        self._used = saved.used
        # The attributes still refer to directories of the old tree, so look them up in the new one.
        self.home = self._directory(HOME[1:])
        self.devices = self._directory("dev")
        self._mount_devices()

    def _directory(self, name: str) -> Directory:
        """Return a directory in the root, and mount an empty one if there is none."""
        node = self.root.entries.get(name)
        return node if isinstance(node, Directory) else self._mount(name)

    def now(self) -> int:
        """Return the time for a timestamp, in ns.

        A tick begins whenever a process starts. A real start takes longer than a tick, so the files of
        successive processes never have the same timestamp.

        As on Linux, timestamps have a coarse resolution: the time is rounded down to the start of a *tick*.
        """
        now = self.machine.clock.wall_ns() + self._durations.elapsed_ns
        started_at = self._durations.started_at.get(self.machine.name, 0)
        return now - (now - started_at) % self._tick

    def note_access(self, node: Node) -> None:
        """Update the access time of a node that is being read, as the mount option ``relatime`` does."""
        now = self.now()
        if node.accessed <= max(node.modified, node.changed, now - _DAY_NS):
            node.accessed = now

    def listing(self, directory: Directory) -> list[str]:
        """Return the names in a directory: by a hash as on ext4, or by age as on XFS and tmpfs."""
        names = directory.names()
        if self._order == "hash":
            names.sort(key=lambda name: blake2b(self._salt + os.fsencode(name), digest_size=8).digest())
        return names[::-1] if self._order == "newest" else names

    def used(self) -> int:
        """Return the total size of the host's own files in bytes. A removed file counts while it is open."""
        removed = {node for node in self._open_nodes() if not node.links}
        return self._used + sum(node.contents.size for node in removed)

    # -- changes ----------------------------------------------------------------------------------

    def create(self, directory: Directory, mode: int) -> Node:
        """Return a node without a name, for ``directory``. ``mode`` includes the file type.

        The caller gives it a name with ``set_entries``, unless it is an ``O_TMPFILE`` file.
        """
        self._number += 1
        gid = self.gid
        if directory.attributes.mode & stat.S_ISGID:  # new nodes inherit the directory's group
            gid = directory.attributes.gid
            if stat.S_ISDIR(mode):
                mode |= stat.S_ISGID
        kind = Directory if stat.S_ISDIR(mode) else Node
        node = kind(self._number, directory.device, Attributes(mode, self.uid, gid), self.now())
        # Until the node has a name, messages show it as "#" and its inode number, as Linux does.
        node.parent = directory
        node.name = f"#{node.number}"
        return node

    def set_entries(self, *edits: tuple[Directory, str, Node | None]) -> None:
        """Change directory entries atomically, and record the change in the journal.

        Args:
            edits: Each has a directory, a name in it, and the name's new node, or None to remove the name. A
                rename has two edits: the removal of the old name, and then the new name.
        """
        now = self.now()
        # In a rename, this node loses its old name in the first edit, but is not removed.
        _, _, moved = edits[-1]
        touched: list[Node] = []
        removed_directory = None
        # Changes that have a key in common become durable in order.
        keys: list[object] = [(directory, name) for directory, name, _ in edits]
        for directory, name, new in edits:
            touched.append(directory)
            directory.modified = now
            old = directory.entries.pop(name, None)
            if old is not None:
                touched.append(old)
                self._count_name(directory, old, -1)
                if isinstance(old, Directory) and old is not moved:
                    removed_directory = old
            if new is not None:
                touched.append(new)
                if isinstance(new, Directory) and new.parent is not directory:
                    # All moves of directories share this key. If a power cut reordered them, two directories
                    # could end up inside each other.
                    keys.append("a directory moves")
                directory.entries[name] = new
                new.parent = directory
                new.name = name
                self._count_name(directory, new, 1)
        directories = [directory for directory, _, _ in edits]
        # An fsync of any of these directories persists the change. The removal of a directory persists only
        # together with the earlier changes that emptied it.
        stamp = self.journal.record(partial(_persist, edits), directories, keys, removed_directory)
        for node in touched:
            node.changed = now
            node.logged = stamp

    def _count_name(self, directory: Directory, node: Node, step: int) -> None:
        """Update the link counts and the used space after ``node`` has gained (1) or lost (-1) a name."""
        if isinstance(node, Directory):
            directory.links += step  # the node's entry ".."
            node.links += 2 * step  # its name and its entry "."
            return
        # A file's size counts once, however many names it has. Real files take no space on this disk.
        is_first_or_last_name = min(node.links, node.links + step) == 0
        if node.real is None and is_first_or_last_name:
            self._used += step * node.contents.size
        node.links += step

    def set_attributes(self, node: Node, attributes: Attributes) -> None:
        """Change the mode, the owner or the extended attributes."""
        node.attributes = attributes
        node.changed = self.now()
        persist = partial(setattr, node, "durable_attributes", attributes)
        node.logged = self.journal.record(persist, [node], [node])

    def copy_up(self, node: Node) -> None:
        """Make a real file the host's own, so that it can be changed."""
        if node.real is not None:
            node.load()
            node.real = None
            self._used += node.contents.size

    def write(self, node: Node, offset: int, data: bytes) -> None:
        """Write to the page cache."""
        size = node.contents.size
        node.contents.write(offset, data, self.journal.next_stamp())
        self._modified(node, size)

    def resize(self, node: Node, new_size: int) -> None:
        """Truncate or extend a file."""
        contents = node.contents
        size = node.contents.size
        # Shrinking a file frees blocks, which an ordered journal records. So the truncation becomes durable
        # with any later change in the journal, even if the file itself is never synced.
        if new_size < size and self.journal.is_ordered:
            # The truncation will be the next operation on ``contents``, hence the 1.
            persist_truncation = partial(contents.commit, contents.written + 1)
            stamp = self.journal.record(persist_truncation)
        else:
            stamp = self.journal.next_stamp()
        if new_size != size:
            contents.resize(new_size, stamp)
            # A failed fsync must not undo this change of the size; see ``fail_sync``.
            node.resized = contents.written
        self._modified(node, size)

    def _modified(self, node: Node, old_size: int) -> None:
        """Update the timestamps and the used space after a change of a file's contents."""
        node.modified = node.changed = self.now()
        if node.contents.size != old_size:
            node.logged = self.journal.stamp
            if node.links:
                self._used += node.contents.size - old_size

    # -- durability -------------------------------------------------------------------------------

    def begin_sync(self, node: Node | None) -> Callable[[], None]:
        """Begin an fsync of ``node``, or of all nodes with None, and return the function that completes it.

        That function persists only the changes that were made before this call.
        """
        if node is None:
            nodes = [child for _, _, _, child in self.root.walk()]
        else:
            nodes = [node]
        # Note now what there is to persist: the writes to each file, and the changes in the journal. Other
        # threads can make more of both while the caller waits for the disk.
        write_counts = [(synced.contents, synced.contents.written) for synced in nodes]
        if node is None:
            changes = self.journal.up_to(self.journal.stamp)
        else:
            changes = self.journal.needed_by(node, node.logged)

        def complete() -> None:
            self.journal.commit(changes)
            for contents, write_count in write_counts:
                contents.commit(write_count)

        return complete

    def persist_path(self, node: Node) -> None:
        """Make the entries of all directories above ``node`` durable at once."""
        while node.parent is not None:
            node = node.parent
            self.journal.commit(self.journal.needed_by(node, node.logged))

    def fail_sync(self, node: Node) -> None:
        """Handle a failed fsync. No later fsync writes what this one lost."""
        contents = node.contents
        size = node.contents.size
        # On ext4 and XFS, only data is lost: the journal is still committed, and the lost data stays in the
        # page cache. In the other model the cache may revert too, as on Btrfs.
        if self.journal.is_ordered:
            self.journal.commit(self.journal.up_to(node.logged))
        # Lose some or all of the unsynced writes that followed the last truncation.
        contents.fail_sync(
            contents.written, self.rng, may_revert=not self.journal.is_ordered, kept=node.resized
        )
        # If the cache has reverted, the file may have become shorter.
        if node.links:
            self._used += contents.size - size

    def power_cut(self, mode: str) -> list[str]:
        """Lose changes that are not durable, and describe them. ``mode`` is that of ``SimDisk.power_cut``.

        ``mode`` selects how much survives, such as nothing ("lose"), everything ("keep") or a random part
        ("prefix", "scatter"). The result has a line of text for each loss.
        """
        before = self._snapshot()
        # First decide which changes of names and attributes survive. The result is the stamp of the first
        # lost one, or None.
        first_lost = self.journal.power_cut(mode, self.rng)
        # /dev/shm is in memory, so even its synced files are lost.
        self._shared_memory.durable.clear()
        nodes = self._restore_durable_entries()
        # Then reset each remaining node to what is on the disk, and count the used space anew.
        self._used = 0
        for node in nodes:
            node.attributes = node.durable_attributes
            if node.real is None:
                if node.kind == stat.S_IFREG:
                    self._lose_writes(node, mode, first_lost)
                self._used += node.contents.size
        return list(_describe_losses(before, self._snapshot()))

    def _restore_durable_entries(self) -> list[Node]:
        """Reset all directories to their durable entries, recount the links, and return the nodes in them."""
        self.root.entries = dict(self.root.durable)
        self.root.attributes = self.root.durable_attributes
        visited: dict[Node, None] = {}  # an ordered set
        for _, directory, name, node in self.root.walk():
            node.parent = directory
            node.name = name
            if isinstance(node, Directory):
                node.entries = dict(node.durable)  # the walk descends into these
                # Real directories keep their counts, which include subdirectories that have no node yet.
                if node.real is None:
                    node.links = 2  # its name and its entry "."
                if directory.real is None:
                    directory.links += 1  # the node's entry ".."
            elif node in visited:  # a hard link
                node.links += 1
            else:
                node.links = 1
            visited[node] = None
        return list(visited)

    def _lose_writes(self, node: Node, mode: str, first_lost: int | None) -> None:
        """Apply a power cut to a file's contents.

        ``first_lost`` is the stamp of the first change that the journal has lost, or None.
        """
        # The file's last change of size or names is in the lost part of the journal. An ordered journal then
        # cannot have persisted anything newer, so discard the writes from that stamp on.
        if self.journal.is_ordered and first_lost is not None and node.logged >= first_lost:
            # The argument is the last stamp to keep.
            node.contents.roll_back_after(first_lost - 1)
        # Each file is written back at its own time, so this one may lose more than the others.
        file_mode = node.contents.own_cut_mode(mode, self.rng)
        outcome = node.contents.power_cut(file_mode, self.rng)
        if outcome == "tear":
            self.machine.count("disk.torn")

    def _snapshot(self) -> dict[str, _Seen]:
        """Return the state of every node, by path. A power cut replaces ``data``, so that needs no copy."""
        return {
            path: _Seen(node, node.attributes, node.contents.data, node.contents.size)
            for path, _, _, node in self.root.walk()
        }


def _persist(edits: Iterable[tuple[Directory, str, Node | None]]) -> None:
    """Make the edits of ``set_entries`` durable."""
    for directory, name, node in edits:
        directory.durable.pop(name, None)
        if node is not None:
            directory.durable[name] = node


def _describe_losses(before: dict[str, _Seen], after: dict[str, _Seen]) -> Iterator[str]:
    """Yield a line for each difference between the snapshots from before and after a power cut."""
    old_paths = {seen.node: path for path, seen in before.items()}
    new_paths = {seen.node: path for path, seen in after.items()}

    def describe_entry(path: str) -> Iterator[str]:
        """Yield a line if the power cut has removed this path, restored it, or given it another node."""
        old = before.get(path)
        new = after.get(path)
        if new is None:
            assert old is not None
            restored_path = new_paths.get(old.node)
            # If the node now has a name that did not exist before the cut, a rename was undone.
            if restored_path is not None and restored_path not in before:
                yield f"loses the renaming of {restored_path} to {path}: the directory was not synced"
            elif isinstance(old.node, Directory):
                yield f"loses the directory {path} with all its contents: its entry was not synced"
            else:
                yield f"loses {path}: its directory entry was not synced"
        elif old is None:
            # If the node has lost another name in the cut, the line for that name reports the rename.
            is_described_as_renaming = new.node in old_paths and old_paths[new.node] not in after
            if not is_described_as_renaming:
                yield f"has {path} again: its removal or renaming was not synced"
        elif old.node is not new.node:
            yield f"has an older {path} again: its directory entry was not synced"

    for path in sorted(before.keys() | after.keys()):
        parent, _, _ = path.rpartition("/")
        # If a directory is lost or restored, the line about it covers its entries.
        if not parent or (parent in before and parent in after):
            yield from describe_entry(path)
        new = after.get(path)
        # A file with several names is described under one of them.
        if new is not None and new_paths[new.node] == path and new.node in old_paths:
            old = before[old_paths[new.node]]
            yield from _describe_changes(path, old, new)


def _describe_changes(path: str, old: _Seen, new: _Seen) -> Iterator[str]:
    """Yield a line for the lost attributes of a file, and one for its lost data.

    ``data`` can be shorter than the file, whose rest is then zeros. So the comparisons ignore final zeros.
    """
    if old.attributes != new.attributes:
        yield f"loses a change of the mode, owner or extended attributes of {path}: not synced"
    if new.size < old.size and old.data[: new.size].rstrip(b"\0") == new.data.rstrip(b"\0"):
        yield f"loses the last {old.size - new.size} of {old.size} bytes of {path}: not synced"
    elif new.size != old.size or old.data.rstrip(b"\0") != new.data.rstrip(b"\0"):
        yield f"loses writes to {path}, which has {new.size} bytes and had {old.size}: not synced"
