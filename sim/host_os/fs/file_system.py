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

__all__ = ["HOME", "ROOT_UID", "Edit", "FileSystem", "SavedFiles"]

#: The working directory in which each process starts.
HOME: Final = "/data"
_EARLIEST_NS: Final = 1_700_000_000 * SECOND  # the timestamps of what exists at the start
_FIRST_NUMBER: Final = 1 << 40  # above the inode numbers of real files
#: Linux takes timestamps from a clock that advances once per tick, or in some cases from the exact one.
_TICKS_NS: Final = (1, 1_000_000, 4_000_000, 10_000_000)
_DAY_NS: Final = 86_400 * SECOND
_DEVICE: Final = 1  # ``st_dev`` of the host's own files
ROOT_UID: Final = 0
#: The inode numbers of the nodes that every host has.
_ROOT_NUMBER: Final = 2
_NULL_NUMBER: Final = 3
_SHARED_MEMORY_NUMBER: Final = 4


class Edit(NamedTuple):
    """A change of one entry of a directory."""

    directory: Directory
    name: str
    node: Node | None  # what the name refers to afterward; None removes the name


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
        #: The changes of names and attributes that are not durable yet. Each is a function, which the journal
        #: calls through ``operator.call`` to make the change durable.
        self.journal = Journal[Callable[[], None]](machine.disk.model, operator.call)
        self.uid, self.gid, self.groups = credentials()
        self.rng = stream(machine.engine.seed, "file system", machine.name)
        # Real file systems differ in these properties, so the seed chooses them for each host. "hash" is
        # listed twice to make it the most likely order.
        self._tick = self.rng.choice(_TICKS_NS)  # the resolution of timestamps, in ns
        self._order = self.rng.choice(("hash", "hash", "oldest", "newest"))  # of the names in a listing
        self._salt = self.rng.randbytes(8)  # for the order "hash"
        self._durations = durations  # has the time that calls have taken, which timestamps include
        self._open_nodes = open_nodes
        self._number = _FIRST_NUMBER  # the latest inode number
        self._used = 0  # the bytes in the host's own files that have a name
        #: ``/``. It shows the real root directory, except for the names that are mounted here.
        self.root = Directory(_ROOT_NUMBER, _DEVICE, _owned_by_root(stat.S_IFDIR | 0o755), _EARLIEST_NS)
        self.root.real = "/"
        self.root.links = 2  # its entries "." and ".."
        # These directories start empty or simulated, so that programs do not see those of the real machine.
        self.home = self._mount(HOME.removeprefix("/"))
        self.devices = self._mount("dev")
        self._mount("proc", ProcDirectory)
        self._mount("sys")
        #: ``/dev/null``
        self.null = Node(_NULL_NUMBER, _DEVICE, _owned_by_root(stat.S_IFCHR | 0o666), _EARLIEST_NS)
        #: ``/dev/shm``, which a power cut empties.
        self._shared_memory = Directory(
            _SHARED_MEMORY_NUMBER, _DEVICE, _owned_by_root(stat.S_IFDIR | 0o1777), _EARLIEST_NS
        )
        self._mount_devices()
        # The disk passes its power cuts on to ``mounted``. System calls also find the host's file system
        # there.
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
        return SavedFiles(self.root.durable_copy(copies={}), self._number, self._used)

    def restore(self, saved: SavedFiles) -> None:
        """Replace the contents of this new file system with a copy of ``saved``, in which all is durable."""
        # ``copies`` collects the nodes that have been copied, so that a file with several names is copied
        # only once.
        self.root = saved.root.durable_copy(copies={})
        self._number = saved.last_number
        self._used = saved.used
        # ``home`` and ``devices`` still refer to directories of the old tree, so look them up in the new one.
        self.home = self._directory(HOME.removeprefix("/"))
        self.devices = self._directory("dev")
        # Replace the copies of /dev/null and /dev/shm with this file system's own nodes for them.
        self._mount_devices()

    def _directory(self, name: str) -> Directory:
        """Return a directory in the root, and mount an empty one if there is none."""
        node = self.root.entries.get(name)
        return node if isinstance(node, Directory) else self._mount(name)

    def now(self) -> int:
        """Return the wall time in ns for a file's timestamp.

        As on Linux, timestamps are coarse: the time is rounded down to the start of a *tick* of the clock.
        """
        # File calls and process starts take time that the host's clock does not count. ``elapsed_ns`` is
        # their total, which programs also see added to ``time.time()``.
        now = self.machine.clock.wall_ns() + self._durations.elapsed_ns
        # A real process takes longer than a tick to start, so its files never have the same timestamp as
        # those of a process that ended before it. A simulated start can be shorter than a tick. To give the
        # same guarantee, a new tick begins whenever a process starts on this host.
        process_started_at = self._durations.started_at.get(self.machine.name, 0)
        time_within_tick = (now - process_started_at) % self._tick
        return now - time_within_tick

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

    def set_entries(self, *edits: Edit) -> None:
        """Change directory entries atomically, and record that in the journal, which makes it durable later.

        A rename has two edits: first the removal of the old name, and then the new name.
        """
        now = self.now()
        # In a rename, this is the node that moves. The first edit removes its old name, which the loop below
        # must not mistake for the removal of a directory.
        renamed_node = edits[-1].node
        # A power cut may keep a later change and lose an earlier one, unless the two have an ordering key in
        # common. Each edited entry is such a key, so the changes of one name persist in order.
        ordering_keys: list[object] = [(edit.directory, edit.name) for edit in edits]
        touched: list[Node] = []  # the nodes whose metadata changes
        removed_directory = None
        for directory, name, new in edits:
            directory.modified = now
            touched.append(directory)
            old = self._remove_entry(directory, name)
            if old is not None:
                touched.append(old)
                if isinstance(old, Directory) and old is not renamed_node:
                    removed_directory = old
            if new is not None:
                touched.append(new)
                if isinstance(new, Directory) and new.parent is not directory:
                    # All moves of directories share this key. If a power cut reordered them, two directories
                    # could end up inside each other.
                    ordering_keys.append("a directory moves")
                self._add_entry(directory, name, new)

        stamp = self.journal.record(
            partial(_persist, edits),
            owners=[edit.directory for edit in edits],  # an fsync of any of these persists the change
            keys=ordering_keys,
            emptied=removed_directory,  # its removal cannot persist without the changes that emptied it
        )
        for node in touched:
            node.changed = now
            node.logged = stamp  # tells an fsync of the node how much of the journal it must persist

    def _remove_entry(self, directory: Directory, name: str) -> Node | None:
        """Remove a name from a directory, and return the node that had it, or None."""
        node = directory.entries.pop(name, None)
        if node is not None:
            self._count_name(directory, node, step=-1)
        return node

    def _add_entry(self, directory: Directory, name: str, node: Node) -> None:
        """Give a node an unused name in a directory."""
        directory.entries[name] = node
        node.parent = directory
        node.name = name
        self._count_name(directory, node, step=1)

    def _count_name(self, directory: Directory, node: Node, step: int) -> None:
        """Update the link counts and the used space after ``node`` has gained or lost a name.

        ``step`` is 1 for a new name in ``directory``, and -1 for a removed one.
        """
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
        # An fsync of the node persists the change, and its changes of attributes persist in order.
        node.logged = self.journal.record(persist, owners=[node], keys=[node])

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
        """Truncate or extend a file. Like a write, the change is not durable yet."""
        contents = node.contents
        old_size = contents.size
        # ``contents`` numbers its writes and size changes, and ``written`` is the number of the latest one.
        # So this is the number that ``contents.resize`` below will give to this change.
        operation_number = contents.written + 1
        if new_size < old_size and self.journal.is_ordered:
            # Shrinking a file frees blocks, which a journal like that of ext4 records. So the truncation
            # becomes durable with any later change in the journal, even if the file itself is never synced.
            persist_truncation = partial(contents.commit, operation_number)
            stamp = self.journal.record(persist_truncation)
        else:
            stamp = self.journal.next_stamp()  # only gives the change its place in the order of all changes
        if new_size != old_size:
            contents.resize(new_size, stamp)
            # A new size must survive a failed fsync, although that discards unsynced operations. So remember
            # the number of this operation: ``fail_sync`` keeps all operations up to it.
            node.resized = contents.written
        self._modified(node, old_size)

    def _modified(self, node: Node, old_size: int) -> None:
        """Update the timestamps and the used space after a change of a file's contents."""
        node.modified = node.changed = self.now()
        if node.contents.size != old_size:
            node.logged = self.journal.stamp
            if node.links:
                self._used += node.contents.size - old_size

    # -- durability -------------------------------------------------------------------------------

    def begin_sync(self, node: Node | None) -> Callable[[], None]:
        """Begin an fsync of ``node``, and return the function that completes it.

        If ``node`` is None, the whole file system is synced. The caller waits for the disk before it calls
        the returned function, and other threads can make more changes meanwhile. The function persists only
        the changes that were made before this call.
        """
        # Note the changes of names and attributes that the sync covers.
        if node is None:
            synced_nodes = [child for _, _, _, child in self.root.walk()]
            journal_changes = self.journal.up_to(self.journal.stamp)
        else:
            synced_nodes = [node]
            journal_changes = self.journal.needed_by(node, node.logged)
        # Note how many writes each file has received so far.
        write_counts = [(synced.contents, synced.contents.written) for synced in synced_nodes]

        def complete() -> None:
            self.journal.commit(journal_changes)
            for contents, write_count in write_counts:
                contents.commit(write_count)

        return complete

    def persist_path(self, node: Node) -> None:
        """Make the entries of all directories above ``node`` durable at once."""
        while node.parent is not None:
            node = node.parent
            self.journal.commit(self.journal.needed_by(node, node.logged))

    def fail_sync(self, node: Node) -> None:
        """Apply the damage of a failed fsync of ``node``: some or all of its unsynced writes are lost.

        As on Linux, no later fsync persists those writes.
        """
        contents = node.contents
        old_size = contents.size
        # An ordered journal models ext4 and XFS. There, only data is lost: the changes of names and
        # attributes still become durable, and programs can still read the lost data from the page cache.
        is_like_ext4 = self.journal.is_ordered
        if is_like_ext4:
            self.journal.commit(self.journal.up_to(node.logged))
        contents.fail_sync(
            contents.written,  # the sync covered all writes so far
            self.rng,
            may_revert=not is_like_ext4,  # as on Btrfs, the page cache may lose the data too
            kept=node.resized,  # nothing up to the latest truncation or extension is lost
        )
        # If the page cache has lost the data, the file may have become shorter. ``_used`` counts only the
        # files that have a name, so it needs no correction for a deleted one.
        if node.links:
            self._used += contents.size - old_size

    def power_cut(self, mode: str) -> list[str]:
        """Lose changes that are not durable, and return a line of text for each loss.

        Args:
            mode: How much of those changes survives: nothing ("lose"), everything ("keep"), or a random part
                ("prefix", "scatter" or "tear"); see ``SimDisk.power_cut``.
        """
        before = self._snapshot()
        # First decide which changes of names and attributes survive. The result is the sequence number of
        # the first lost one, or None.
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
        # The walk yields a directory before it reads that directory's entries, so it sees the restored ones.
        for _, directory, name, node in self.root.walk():
            node.parent = directory
            node.name = name
            if isinstance(node, Directory):
                node.entries = dict(node.durable)
                # A directory of the real machine keeps its link count, which includes subdirectories that
                # no program has looked up, and that the walk therefore misses.
                if node.real is None:
                    node.links = 2  # its name and its entry "."
                if directory.real is None:
                    directory.links += 1  # the node's entry ".."
            elif node in visited:  # this is a further name of a file
                node.links += 1
            else:
                node.links = 1
            visited[node] = None
        return list(visited)

    def _lose_writes(self, node: Node, mode: str, first_lost: int | None) -> None:
        """Apply a power cut to a file's contents, which loses some or all of its unsynced writes.

        Args:
            mode: How much survives, as for ``power_cut``.
            first_lost: The sequence number of the first change of names or attributes that the power cut has
                lost, or None if it has lost none. Writes have numbers from the same sequence.
        """
        # A journal like that of ext4 persists changes in order, so it has lost every change from
        # ``first_lost`` on. ``node.logged`` is the number of this file's latest change of size, names or
        # attributes. If that change is lost, the file returns to its state before ``first_lost``, and so
        # loses the later writes too.
        if self.journal.is_ordered and first_lost is not None and node.logged >= first_lost:
            last_kept = first_lost - 1
            node.contents.roll_back_after(last_kept)
        # The kernel flushes each file at a different time. So if ``mode`` keeps a random part of the unsynced
        # writes, ``own_cut_mode`` chooses at random between that mode and "lose" for this file.
        file_mode = node.contents.own_cut_mode(mode, self.rng)
        applied_mode = node.contents.power_cut(file_mode, self.rng)
        if applied_mode == "tear":  # only some sectors of the last write have survived
            self.machine.count("disk.torn")

    def _snapshot(self) -> dict[str, _Seen]:
        """Return the state of every node, by path. A power cut replaces ``data``, so that needs no copy."""
        return {
            path: _Seen(node, node.attributes, node.contents.data, node.contents.size)
            for path, _, _, node in self.root.walk()
        }


def _owned_by_root(mode: int) -> Attributes:
    return Attributes(mode, uid=ROOT_UID, gid=0)


def _persist(edits: Iterable[Edit]) -> None:
    """Make the edits of ``set_entries`` durable."""
    for directory, name, node in edits:
        directory.durable.pop(name, None)
        if node is not None:
            directory.durable[name] = node


def _describe_losses(before: dict[str, _Seen], after: dict[str, _Seen]) -> Iterator[str]:
    """Yield a line for each difference between two snapshots, by path, from before and after a power cut."""
    # For each node, its path before and after the power cut. If a file has several names, any one of them
    # serves.
    old_paths = {seen.node: path for path, seen in before.items()}
    new_paths = {seen.node: path for path, seen in after.items()}

    for path in sorted(before.keys() | after.keys()):
        old = before.get(path)
        new = after.get(path)

        # Describe what has happened to the name. If a whole directory is lost or restored, the line about it
        # covers its entries.
        parent, _, _ = path.rpartition("/")
        is_in_root = not parent
        if is_in_root or (parent in before and parent in after):
            if new is None:
                assert old is not None
                yield _describe_lost_name(path, old.node, new_paths.get(old.node), before)
            elif old is None:
                # If the node has lost another name, the line for that name reports the undone rename.
                has_lost_other_name = new.node in old_paths and old_paths[new.node] not in after
                if not has_lost_other_name:
                    yield f"has {path} again: its removal or renaming was not synced"
            elif old.node is not new.node:
                yield f"has an older {path} again: its directory entry was not synced"

        # Describe what has happened to the file itself, under only one of its names.
        if new is not None and new_paths[new.node] == path and new.node in old_paths:
            same_node_before = before[old_paths[new.node]]
            yield from _describe_changes(path, same_node_before, new)


def _describe_lost_name(path: str, node: Node, remaining_path: str | None, before: dict[str, _Seen]) -> str:
    """Return the line for a power cut that has removed the name ``path`` of ``node``.

    Args:
        remaining_path: A path that the node has after the power cut, or None if it has none.
        before: The snapshot from before the power cut, by path.
    """
    # If the node now has a name that did not exist before the power cut, a rename was undone.
    if remaining_path is not None and remaining_path not in before:
        return f"loses the renaming of {remaining_path} to {path}: the directory was not synced"
    if isinstance(node, Directory):
        return f"loses the directory {path} with all its contents: its entry was not synced"
    return f"loses {path}: its directory entry was not synced"


def _describe_changes(path: str, old: _Seen, new: _Seen) -> Iterator[str]:
    """Yield a line if a power cut has undone changes of a file's attributes, and one if it has lost data."""
    if old.attributes != new.attributes:
        yield f"loses a change of the mode, owner or extended attributes of {path}: not synced"
    has_only_lost_its_end = new.size < old.size and _is_same_data(old.data[: new.size], new.data)
    if has_only_lost_its_end:
        yield f"loses the last {old.size - new.size} of {old.size} bytes of {path}: not synced"
    elif new.size != old.size or not _is_same_data(old.data, new.data):
        yield f"loses writes to {path}, which has {new.size} bytes and had {old.size}: not synced"


def _is_same_data(first: bytearray, second: bytearray) -> bool:
    """Compare the stored bytes of two files. Zeros at the end of a file may or may not be stored."""
    return first.rstrip(b"\0") == second.rstrip(b"\0")
