"""The file system that the programs of one host share: a tree of nodes on the host's ``SimDisk``.

The ``SimDisk`` supplies latency and faults. Embedded members use the same tree (``host_disk``).
The methods here change the tree without checks; the system calls make those first.

The tree also shows the real files. A file that a program has created or changed is the host's *own*.

Until it is durable, a change of names or attributes waits in the journal, and a write waits in the file's
``contents``. The journal gives both kinds a sequence number. ``FileNode.last_change`` is the number of the
last change of a node's names, size or attributes. If the journal ``is_ordered``, its changes become durable
in the order of their numbers, as on ext4. ``contents.written`` counts a file's writes and size changes, and
``contents.commit(n)`` makes the first n of them durable.
"""

from __future__ import annotations

import operator
import os
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from hashlib import blake2b
from typing import Final, NamedTuple

from tercet.net.common.portable import credentials

from ...engine.engine import SECOND
from ...engine.seeds import stream
from ...world.journal import Journal
from ...world.world import SimMachine
from ..durations import Durations
from ..nodes import Attributes, Directory, FileNode
from .procfs import ProcDirectory

#: The working directory in which each process starts.
HOME: Final = "/data"
_INITIAL_TIMESTAMP_NS: Final = 1_700_000_000 * SECOND  # of the nodes that exist at the start
_FIRST_INODE_NUMBER: Final = 1 << 40  # above the inode numbers of real files
#: Linux takes timestamps from a clock that advances once per tick, or in some cases from the exact one.
_TICKS_NS: Final = (1, 1_000_000, 4_000_000, 10_000_000)
#: The orders in which a directory can list its names. "hash" is there twice to make it the most likely.
_LISTING_ORDERS: Final = ("hash", "hash", "oldest", "newest")
_DAY_NS: Final = 86_400 * SECOND
_DEVICE: Final = 1  # ``st_dev`` of the host's own files
ROOT_UID: Final = 0
_ROOT_INODE_NUMBER: Final = 2
_NULL_INODE_NUMBER: Final = 3
_SHARED_MEMORY_INODE_NUMBER: Final = 4
_UNSYNCED_SQLITE_WAL: Final = "not synced. SQLite syncs its WAL at each commit only with synchronous=FULL"


class EntryEdit(NamedTuple):
    """A change of one entry of a directory."""

    directory: Directory
    name: str
    node: FileNode | None  # what the name refers to afterward; None removes the name


class _NodeState(NamedTuple):
    """A node as programs saw it before or after a power cut."""

    node: FileNode
    attributes: Attributes
    data: bytearray
    size: int


class SavedFiles(NamedTuple):
    """A picklable copy of a host's files, for the same host in another run."""

    root: Directory
    last_number: int  # of an inode


class FileSystem:
    """The files of a host. Programs have the user and groups of the real process.

    Args:
        open_nodes: Returns the nodes that the host's processes have open.
    """

    def __init__(
        self, machine: SimMachine, durations: Durations, open_nodes: Callable[[], Iterable[FileNode]]
    ) -> None:
        """Create the root and the special directories, and mount the file system on the host's disk."""
        self.machine = machine
        self.disk = machine.disk
        #: The changes of names and attributes that are not durable yet. Each is a function, which the journal
        #: calls through ``operator.call`` to make the change durable.
        self.journal = Journal[Callable[[], None]](machine.disk.model, operator.call)
        self.uid, self.gid, self.groups = credentials()
        self.rng = stream(machine.engine.seed, "file system", machine.name)
        # Real file systems differ in these properties, so the seed chooses them for each host.
        self._tick_ns = self.rng.choice(_TICKS_NS)  # the resolution of timestamps
        self._listing_order = self.rng.choice(_LISTING_ORDERS)
        self._listing_salt = self.rng.randbytes(8)  # for the order "hash"
        self._durations = durations  # the time that calls have taken, which timestamps include
        self._open_nodes = open_nodes
        self._last_inode_number = _FIRST_INODE_NUMBER
        #: ``/``. It shows the real root directory, except for the names that are mounted here.
        self.root = Directory(
            _ROOT_INODE_NUMBER, _DEVICE, _owned_by_root(stat.S_IFDIR | 0o755), _INITIAL_TIMESTAMP_NS
        )
        self.root.real_path = "/"
        self.root.links = 2  # its entries "." and ".."
        # These directories start empty or simulated, so that programs do not see those of the real machine.
        self.home = self._mount_empty_directory(HOME.removeprefix("/"))
        self.devices = self._mount_empty_directory("dev")
        self._mount_empty_directory("proc", ProcDirectory)
        self._mount_empty_directory("sys")
        #: ``/dev/null``
        self.null = FileNode(
            _NULL_INODE_NUMBER, _DEVICE, _owned_by_root(stat.S_IFCHR | 0o666), _INITIAL_TIMESTAMP_NS
        )
        #: ``/dev/shm``, which a power cut empties.
        self._shared_memory = Directory(
            _SHARED_MEMORY_INODE_NUMBER, _DEVICE, _owned_by_root(stat.S_IFDIR | 0o1777), _INITIAL_TIMESTAMP_NS
        )
        self._mount_devices()
        # The disk passes its power cuts on to ``mounted``. System calls also find the host's file system
        # there.
        self.disk.mounted = self

    def _mount_devices(self) -> None:
        self.devices.add_preexisting("null", self.null)
        self.devices.add_preexisting("shm", self._shared_memory)

    def _mount_empty_directory(self, name: str, kind: type[Directory] = Directory) -> Directory:
        """Add an empty directory to the root. It hides a real one with the same name."""
        self._last_inode_number += 1
        attributes = Attributes(stat.S_IFDIR | 0o755, self.uid, self.gid)
        directory = kind(self._last_inode_number, _DEVICE, attributes, _INITIAL_TIMESTAMP_NS)
        self.root.add_preexisting(name, directory)
        return directory

    def save(self) -> SavedFiles:
        """Return a copy of the files as programs see them now."""
        return SavedFiles(self.root.durable_copy(copies={}), self._last_inode_number)

    def restore(self, saved: SavedFiles) -> None:
        """Replace the contents of this new file system with a copy of ``saved``, in which all is durable."""
        self.root = saved.root.durable_copy(copies={})
        self._last_inode_number = saved.last_number
        # ``home`` and ``devices`` still refer to directories of the old tree, so look them up in the new one.
        self.home = self._find_or_mount_directory(HOME.removeprefix("/"))
        self.devices = self._find_or_mount_directory("dev")
        # The saved tree has copies of /dev/null and /dev/shm. This object keeps references to its own nodes
        # for those, so put them in place of the copies.
        self._mount_devices()

    def _find_or_mount_directory(self, name: str) -> Directory:
        """Return a directory in the root, and mount an empty one if there is none."""
        node = self.root.entries.get(name)
        return node if isinstance(node, Directory) else self._mount_empty_directory(name)

    def now(self) -> int:
        """Return the wall time in ns for a file's timestamp.

        As on Linux, timestamps are coarse: the time is rounded down to a multiple of the clock's resolution.
        """
        # As in ``time.time()``, add the time that file calls and process starts have taken.
        exact_ns = self.machine.clock.wall_ns() + self._durations.elapsed_ns
        # A new tick begins whenever a process starts on this host. Otherwise its files could get the same
        # timestamps as those of the previous process, which never happens with real, slower process starts.
        latest_process_start_ns = self._durations.started_at.get(self.machine.name, 0)
        ns_into_tick = (exact_ns - latest_process_start_ns) % self._tick_ns
        return exact_ns - ns_into_tick

    def update_access_time(self, node: FileNode) -> None:
        """Update the access time of a node that is being read, as the mount option ``relatime`` does."""
        now = self.now()
        has_changed_since_access = node.accessed <= max(node.modified, node.changed)
        is_a_day_old = node.accessed <= now - _DAY_NS
        if has_changed_since_access or is_a_day_old:
            node.accessed = now

    def listing(self, directory: Directory) -> list[str]:
        """Return the names in a directory: by a hash as on ext4, or by age as on XFS and tmpfs."""
        names = directory.names()  # oldest first
        if self._listing_order == "hash":
            return sorted(names, key=self._hash_of_name)
        if self._listing_order == "newest":
            return names[::-1]
        return names

    def _hash_of_name(self, name: str) -> bytes:
        return blake2b(self._listing_salt + os.fsencode(name), digest_size=8).digest()

    def used(self) -> int:
        """Return the total size of the host's own files in bytes. A removed file counts while it is open."""
        own = {node for _, _, _, node in self.root.walk() if node.real_path is None}
        removed = {node for node in self._open_nodes() if not node.links}
        return sum(node.contents.size for node in own | removed)

    # -- changes ----------------------------------------------------------------------------------

    def create_unnamed(self, directory: Directory, mode: int) -> FileNode:
        """Return a node without a name, for ``directory``. ``mode`` includes the file type.

        The caller gives it a name with ``set_entries``, unless it is an ``O_TMPFILE`` file.
        """
        self._last_inode_number += 1
        gid = self.gid
        if directory.attributes.mode & stat.S_ISGID:  # new nodes inherit the directory's group
            gid = directory.attributes.gid
            if stat.S_ISDIR(mode):
                mode |= stat.S_ISGID
        kind = Directory if stat.S_ISDIR(mode) else FileNode
        node = kind(self._last_inode_number, directory.device, Attributes(mode, self.uid, gid), self.now())
        # Until the node has a name, messages show it as "#" and its inode number, as Linux does.
        node.parent = directory
        node.name = f"#{node.number}"
        return node

    def set_entries(self, *edits: EntryEdit) -> None:
        """Change directory entries atomically, and record that in the journal, which makes it durable later.

        Each edit gives a name to a node, or removes the name if its node is None. A rename has two edits:
        first the removal of the old name, and then the new name.
        """
        now = self.now()
        # These two depend on the entries as they are before the edits, so compute them first.
        ordering_keys = _ordering_keys(edits)  # changes that share a key become durable in order
        deleted_directory = _directory_deleted_by(edits)
        changed_nodes: list[FileNode] = []
        for edit in edits:
            edit.directory.modified = now
            changed_nodes += self._apply_edit(edit)

        sequence = self.journal.record(
            partial(_persist_edits, edits),
            owners=[edit.directory for edit in edits],  # an fsync of any of these persists the change
            keys=ordering_keys,
            emptied=deleted_directory,  # its removal cannot persist without the changes that emptied it
        )
        for node in changed_nodes:
            node.changed = now
            node.last_change = sequence  # tells an fsync of the node how much of the journal it must persist

    def _apply_edit(self, edit: EntryEdit) -> list[FileNode]:
        """Change one entry of a directory. Return the directory, and the nodes that lose or gain the name."""
        directory, name, new_node = edit
        changed_nodes: list[FileNode] = [directory]
        old_node = directory.entries.pop(name, None)
        if old_node is not None:
            self._update_link_counts(directory, old_node, step=-1)
            changed_nodes.append(old_node)
            self._count_foreign_change(old_node)
        if new_node is not None:
            directory.entries[name] = new_node
            new_node.parent = directory
            new_node.name = name
            self._update_link_counts(directory, new_node, step=1)
            changed_nodes.append(new_node)
        return changed_nodes

    def _count_foreign_change(self, node: FileNode) -> None:
        if node.contents in self.disk.member_files:
            self.disk.foreign_changes += 1

    def _update_link_counts(self, directory: Directory, node: FileNode, step: int) -> None:
        """Update the link counts after ``node`` has gained or lost a name.

        ``step`` is 1 for a new name in ``directory``, and -1 for a removed one.
        """
        if isinstance(node, Directory):
            directory.links += step  # the node's entry ".."
            node.links += 2 * step  # its name and its entry "."
            return
        node.links += step

    def set_attributes(self, node: FileNode, attributes: Attributes) -> None:
        """Change the mode, the owner or the extended attributes."""
        node.attributes = attributes
        node.changed = self.now()
        persist = partial(setattr, node, "durable_attributes", attributes)
        # The journal calls ``persist`` when the change becomes durable. With ``owners``, an fsync of the node
        # causes that. With ``keys``, the change cannot become durable before the node's earlier ones.
        node.last_change = self.journal.record(persist, owners=[node], keys=[node])

    def make_own_copy(self, node: FileNode) -> None:
        """If the node shows a real file, give the host its own copy, which it can change."""
        if node.real_path is not None:
            node.load()
            node.real_path = None

    def write(self, node: FileNode, offset: int, data: bytes) -> None:
        """Write to the page cache. The data is not durable yet."""
        old_size = node.contents.size
        node.contents.write(offset, data, self.journal.next_sequence())
        self._update_metadata_after_write(node, old_size)

    def resize(self, node: FileNode, new_size: int) -> None:
        """Truncate or extend a file. Like a write, the change is not durable yet."""
        contents = node.contents
        old_size = contents.size
        # ``sequence`` is the position of this change in the order of all changes on the disk. A journal that
        # persists changes in order, as in ext4, also records a truncation, because that frees blocks. Any
        # other resize only gets a sequence number, and is not durable until the file is synced.
        is_truncation = new_size < old_size
        if is_truncation and self.journal.is_ordered:
            sequence = self._journal_next_truncation(node)
        else:
            sequence = self.journal.next_sequence()
        if new_size != old_size:
            contents.resize(new_size, sequence)
            # If an fsync fails later, it may discard writes, but only those after this resize.
            node.write_count_at_resize = contents.written
        self._update_metadata_after_write(node, old_size)

    def _journal_next_truncation(self, node: FileNode) -> int:
        """Record in the journal that a file is about to be truncated, and return the sequence number.

        Shrinking a file frees blocks, which a journal like that of ext4 records. So the truncation becomes
        durable with any later change in the journal, even if the file itself is never synced.
        """
        # ``written`` counts the file's writes and size changes, and ``commit(n)`` persists the first n.
        count_with_truncation = node.contents.written + 1
        return self.journal.record(partial(node.contents.commit, count_with_truncation))

    def _update_metadata_after_write(self, node: FileNode, old_size: int) -> None:
        """Update the timestamps after a write to a file, or a change of its size."""
        node.modified = node.changed = self.now()
        self._count_foreign_change(node)
        if node.contents.size != old_size:
            # The size is metadata. Record the journal's current position, up to which an fsync of this file
            # must persist the journal.
            node.last_change = self.journal.sequence

    # -- durability -------------------------------------------------------------------------------

    def begin_sync(self, node: FileNode | None) -> Callable[[], None]:
        """Begin an fsync of ``node``, and return the function that completes it.

        If ``node`` is None, the whole file system is synced. The caller waits for the disk before it calls
        the returned function, and other threads can make more changes meanwhile. The function persists only
        the changes that were made before this call.
        """
        # Note the changes of names and attributes that the sync covers.
        if node is None:
            synced_nodes = [child for _, _, _, child in self.root.walk()]
            journal_changes = self.journal.up_to(self.journal.sequence)
        else:
            synced_nodes = [node]
            journal_changes = self.journal.needed_by(node, node.last_change)
        # Note how many writes each file has received so far.
        write_counts = [(synced.contents, synced.contents.written) for synced in synced_nodes]

        def complete() -> None:
            self.journal.commit(journal_changes)
            for contents, write_count in write_counts:
                contents.commit(write_count)

        return complete

    def persist_path(self, node: FileNode) -> None:
        """Make the path to ``node`` survive a power cut, as if each directory above it had been synced."""
        while node.parent is not None:
            node = node.parent
            self.journal.commit(self.journal.needed_by(node, node.last_change))

    def fail_sync(self, node: FileNode) -> None:
        """Apply the damage of a failed fsync of ``node``: some or all of its unsynced writes are lost.

        As on Linux, no later fsync persists those writes.
        """
        contents = node.contents
        # An ordered journal models ext4 and XFS. There, only data is lost: the changes of names and
        # attributes still become durable, and programs can still read the lost data from the page cache.
        is_like_ext4 = self.journal.is_ordered
        if is_like_ext4:
            self.journal.commit(self.journal.up_to(node.last_change))
        was_dirty = contents.dirty
        old = _NodeState(node, node.attributes, contents.data, contents.size)
        contents.fail_sync(
            contents.written,  # the sync covered all writes so far
            self.rng,
            may_revert=not is_like_ext4,  # as on Btrfs, the page cache may lose the data too
            kept=node.write_count_at_resize,  # nothing up to the latest truncation or extension is lost
        )
        if was_dirty and self.disk.on_loss is not None and contents not in self.disk.member_files:
            cached = old._replace(data=contents.data, size=contents.size)
            stored = old._replace(data=bytearray(contents.durable_bytes()), size=contents.durable_size)
            reads = "Reads return them until a power cut" if cached == old else "POSIX lets reads miss them"
            rule = f"a failed fsync drops unsynced writes, even if a later one succeeds. {reads}"
            for loss in _describe_node_losses(node.path, old, stored, rule):
                self.disk.on_loss(loss)

    def power_cut(self, mode: str) -> list[str]:
        """Lose changes that are not durable, and return a line of text for each loss.

        Args:
            mode: How much of those changes survives: nothing ("lose"), everything ("keep"), or a random part
                ("prefix", "scatter" or "tear"); see ``SimDisk.power_cut``.
        """
        states_before_cut = self._snapshot()
        # First decide which changes of names and attributes survive.
        first_lost_sequence = self.journal.power_cut(mode, self.rng)
        # /dev/shm is in memory, so even its synced files are lost.
        self._shared_memory.durable_entries.clear()
        nodes = self._restore_durable_entries()
        # Then reset each remaining node to what is on the disk.
        for node in nodes:
            node.attributes = node.durable_attributes
            if node.real_path is None and node.kind == stat.S_IFREG:  # a real file has no writes
                self._lose_unsynced_writes(node, mode, first_lost_sequence)
        return list(_describe_losses(before=states_before_cut, after=self._snapshot()))

    def _restore_durable_entries(self) -> list[FileNode]:
        """Reset all directories to their durable entries, recount the links, and return the nodes in them."""
        self.root.entries = dict(self.root.durable_entries)
        self.root.attributes = self.root.durable_attributes
        visited: dict[FileNode, None] = {}  # an ordered set
        # The walk yields a directory before it reads that directory's entries, so it sees the restored ones.
        for _, directory, name, node in self.root.walk():
            node.parent = directory
            node.name = name
            if isinstance(node, Directory):
                node.entries = dict(node.durable_entries)
                # A directory of the real machine keeps its link count, which includes subdirectories that
                # no program has looked up, and that the walk therefore misses.
                if node.real_path is None:
                    node.links = 2  # its name and its entry "."
                if directory.real_path is None:
                    directory.links += 1  # the node's entry ".."
            elif node in visited:  # this is a further name of a file
                node.links += 1
            else:
                node.links = 1
            visited[node] = None
        return list(visited)

    def _lose_unsynced_writes(self, node: FileNode, mode: str, first_lost_sequence: int | None) -> None:
        """Apply a power cut to a file's contents, which loses some or all of its unsynced writes.

        Args:
            mode: How much survives, as for ``power_cut``.
            first_lost_sequence: The number of the first change of names or attributes that the power cut has
                lost, or None if it has lost none. Writes have numbers from the same sequence.
        """
        # An ordered journal, like that of ext4, has also lost every later change. If those include this
        # file's last change of size, name or attributes, roll its data back to the same point.
        if self.journal.is_ordered and first_lost_sequence is not None:
            has_lost_metadata = node.last_change >= first_lost_sequence
            if has_lost_metadata:
                node.contents.roll_back_after(first_lost_sequence - 1)
        # Linux flushes each file at a different time, so it may not have begun with this one. A mode that
        # keeps a random part of the writes therefore sometimes becomes "lose" for this file.
        file_mode = node.contents.own_cut_mode(mode, self.rng)
        applied_mode = node.contents.power_cut(file_mode, self.rng)
        if applied_mode == "tear":  # only some sectors of the last write have survived
            self.machine.count("disk.torn")

    def _snapshot(self) -> dict[str, _NodeState]:
        """Return the state of every node by path, in order to describe what a power cut loses."""
        # ``data`` needs no copy: a power cut gives a node a new buffer, and leaves the old one unchanged.
        return {
            path: _NodeState(node, node.attributes, node.contents.data, node.contents.size)
            for path, _, _, node in self.root.walk()
            # A member copes with its own losses, which would distract from those of the programs.
            if isinstance(node, Directory) or node.contents not in self.disk.member_files
            if not path.endswith("-shm")  # SQLite rebuilds this index
        }


def _owned_by_root(mode: int) -> Attributes:
    return Attributes(mode, uid=ROOT_UID, gid=0)


def _ordering_keys(edits: Sequence[EntryEdit]) -> list[object]:
    """Return the keys by which the journal orders these edits of directories. Call this before making them.

    A power cut may keep a later change and lose an earlier one, unless the two have a key in common. A key is
    an arbitrary hashable value.
    """
    # The changes of one name persist in order.
    keys: list[object] = [(edit.directory, edit.name) for edit in edits]
    for edit in edits:
        if isinstance(edit.node, Directory) and edit.node.parent is not edit.directory:
            # All moves of directories share one key. Otherwise a power cut could leave two directories inside
            # each other.
            keys.append("a directory moves")
    return keys


def _directory_deleted_by(edits: Sequence[EntryEdit]) -> Directory | None:
    """Return the directory that these edits remove or replace, or None. Call this before making them."""
    renamed_node = edits[-1].node  # it loses its old name, but the last edit gives it a new one
    for directory, name, _ in reversed(edits):
        old_node = directory.entries.get(name)
        if isinstance(old_node, Directory) and old_node is not renamed_node:
            return old_node
    return None


def _persist_edits(edits: Iterable[EntryEdit]) -> None:
    """Make the edits of ``set_entries`` durable."""
    for directory, name, node in edits:
        directory.durable_entries.pop(name, None)
        if node is not None:
            directory.durable_entries[name] = node


def _describe_losses(before: dict[str, _NodeState], after: dict[str, _NodeState]) -> Iterator[str]:
    """Yield a line of text for each change that a power cut has undone.

    Args:
        before, after: The state of each file and directory, by path, before and after the power cut.
    """
    # If a file has several names, any one of them serves as its path.
    old_path_by_node = {state.node: path for path, state in before.items()}
    new_path_by_node = {state.node: path for path, state in after.items()}

    for path in sorted(before.keys() | after.keys()):
        old = before.get(path)
        new = after.get(path)

        # First describe what has happened to the name.
        if not _is_parent_lost_or_restored(path, before, after):  # or the line about the parent covers it
            if new is None:
                assert old is not None
                yield _describe_lost_name(path, old.node, new_path_by_node.get(old.node), before)
            elif old is None:
                # The name is back. If the node had been renamed, the line about its lost new name says so.
                renamed_to = old_path_by_node.get(new.node)
                if renamed_to is None or (renamed_to in after and after[renamed_to].node is new.node):
                    yield f"has {path} again: its removal or renaming was not synced"
            elif old.node is not new.node:
                loss = _describe_lost_name(path, old.node, new_path_by_node.get(old.node), before)
                yield f"{loss}. It has an older {path} again"

        # If the node exists both before and after, describe its own losses, under only one of its names.
        if new is not None and new.node in old_path_by_node and new_path_by_node[new.node] == path:
            same_node_before = before[old_path_by_node[new.node]]
            rule = _UNSYNCED_SQLITE_WAL if path.endswith("-wal") else "not synced"
            yield from _describe_node_losses(path, same_node_before, new, rule)


def _is_parent_lost_or_restored(
    path: str, before: dict[str, _NodeState], after: dict[str, _NodeState]
) -> bool:
    """Return whether the directory of ``path`` exists only before a power cut, or only after it."""
    parent, _, _ = path.rpartition("/")
    if not parent:  # it is the root, which always exists
        return False
    return parent not in before or parent not in after


def _describe_lost_name(
    path: str, node: FileNode, remaining_path: str | None, before: dict[str, _NodeState]
) -> str:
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


def _describe_node_losses(path: str, old: _NodeState, new: _NodeState, rule: str) -> Iterator[str]:
    """Yield a line if a fault has undone changes of a file's attributes, and one if it has lost data."""
    if old.attributes != new.attributes:
        yield f"loses a change of the mode, owner or extended attributes of {path}: not synced"
    has_only_lost_its_end = new.size < old.size and _is_same_data(old.data[: new.size], new.data)
    if has_only_lost_its_end:
        yield f"loses the last {old.size - new.size} of {old.size} bytes of {path}: {rule}"
    elif new.size != old.size or not _is_same_data(old.data, new.data):
        yield f"loses writes to {path}, which has {new.size} bytes and had {old.size}: {rule}"


def _is_same_data(first: bytearray, second: bytearray) -> bool:
    """Compare the stored bytes of two files. Zeros at the end of a file may or may not be stored."""
    return first.rstrip(b"\0") == second.rstrip(b"\0")
