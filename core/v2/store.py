"""The v2 store: the tree, the index that counts its changes, and the last 1,000 events.

Every successful write takes the next index. Member updates take one too (``count``), because etcd stores
members in this store. The event history is part of the replicated state, so a watch can start at a past index
on any member and after a restart.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import repeat, takewhile
from typing import Any, Final

import msgspec

from .. import rpc_errors
from ..errors import Corruption
from ..mvcc.incremental import PAGE_KEYS, Steps, finish
from ..row_key import row_key
from .errors import Reason, V2Error
from .event_history import HISTORY_BUCKET, EventRows
from .tree import Tree
from .values import Event, Expiry, Node, Write
from .write import remove, rule_for

#: The number of past indexes from which a watch can start.
EVENTS_KEPT: Final = 1000
#: Maximum number of unpublished events. The node drains them after each batch of entries.
UNPUBLISHED_MAX: Final = 4096

_BUCKET: Final = "v2"
_SECRETS_BUCKET: Final = "v2_secrets"
#: The key of the index row. All other rows are keyed by node path.
INDEX_KEY: Final = b"index"

Row = tuple[str, bytes, bytes | None]
#: A bucket, the paths or keys of some rows, and their values.
_Rows = tuple[str, Iterable[bytes | str], Iterable[Any]]

_write = msgspec.msgpack.Decoder(Write)
_expiry = msgspec.msgpack.Decoder(Expiry)


class V2Store:
    """One member's copy of the store. Only the state machine modifies it."""

    def __init__(self) -> None:
        """Create a store with only the root directory, at index 0."""
        self.index = 0
        self.tree = Tree()
        self.secrets = Tree()  # users and roles; see ``auth``
        self.auth_changes = 0  # writes to ``secrets`` that this object has applied
        #: The latest events, including all those of the last ``EVENTS_KEPT`` indexes.
        self.events: deque[Event] = deque(maxlen=EVENTS_KEPT)
        self.known_from = 1  # this store never had events before this index
        self.last_event = Event("", Node())  # the result of the last write, for its proposer
        #: Events not yet published to watchers.
        self.unpublished: deque[Event] = deque(maxlen=UNPUBLISHED_MAX)
        #: This member's local counters, under etcd's names.
        self.counters: defaultdict[str, int] = defaultdict(int)  # 3 times faster than a Counter
        self._saved_index = 0  # the index at the last ``take_rows``
        self._history = EventRows()
        self._earlier_rows: list[_Rows] = []  # of the entries before a removal in steps

    # ---- writes, called by the state machine

    def count(self, changes: int) -> None:
        """Advance the index for changes that etcd would record in this store."""
        self.index += changes

    def write(self, payload: bytes) -> None:
        """Like ``begin_write``, with all of its steps."""
        if steps := self.begin_write(payload):
            finish(steps)

    def expire(self, payload: bytes) -> None:
        """Like ``begin_expire``, with all of its steps."""
        if steps := self.begin_expire(payload):
            finish(steps)

    def begin_write(self, payload: bytes) -> Steps[None] | None:
        """Apply an encoded ``Write`` from the log.

        Returns:
            The steps that remain if it removes a large directory, otherwise None. Reads see the removal at
            once. The caller must run all steps before the next write.

        Raises:
            V2Error: the write is rejected; the store is unchanged.
            RpcError: the payload cannot be decoded.
        """
        try:
            request = _write.decode(payload)
        except msgspec.MsgspecError:
            raise rpc_errors.undecodable("a v2 request") from None
        counter_name, apply_write = rule_for(request)
        tree = self.secrets if request.secret else self.tree
        is_recursive_deletion = request.recursive and request.method == "DELETE" and not request.secret
        if is_recursive_deletion and tree.has_more_than(request.path, PAGE_KEYS, recursive=True):
            self._defer_removals()
        try:
            if request.path == "/" and request.method != "POST":  # a POST only creates a key below it
                raise V2Error(Reason.ROOT_READ_ONLY, "/")
            event = apply_write(tree, request, self.index + 1)
        except V2Error as error:
            error.index = self.index
            tree.defers_removal = False
            self.counters[f"{counter_name}Fail"] += 1
            raise
        self.counters[f"{counter_name}Success"] += 1
        self.last_event = event
        # A change of users or roles takes an index too, but no watcher may see it.
        if request.secret:
            self.index = event.node.modified
            self.auth_changes += 1
        else:
            self._record_event(event)
        return self._finish_removals() if tree.defers_removal else None

    def begin_expire(self, payload: bytes) -> Steps[None] | None:
        """Like ``begin_write``, for an ``Expiry``. Nodes whose TTL has changed meanwhile are kept."""
        try:
            expiry = _expiry.decode(payload)
        except msgspec.MsgspecError:
            raise rpc_errors.undecodable("a v2 expiry") from None
        tree = self.tree
        has_nonempty_directory = any(tree.children.get(path) for path, _ in expiry.nodes)
        if has_nonempty_directory:
            self._defer_removals()
        for path, expires_at in expiry.nodes:
            has_same_expiration = tree.expirations.get(path) == expires_at
            is_in_removed_directory = path.startswith(tree.detached)
            if has_same_expiration and not is_in_removed_directory:
                now = max(expiry.now, expires_at)
                self._record_event(remove(tree, tree.nodes[path], now, self.index + 1, "expire"))
                self.counters["expireCount"] += 1
        return self._finish_removals() if tree.defers_removal else None

    def _defer_removals(self) -> None:
        """Make the current entry remove the descendants of directories in later steps."""
        # The backend may commit between two steps. It must get all rows of the earlier entries and none of
        # this one, which would be applied again after a crash.
        self._earlier_rows += self._take_changed_rows()
        self.tree.defers_removal = True

    def _finish_removals(self) -> Steps[None]:
        yield from self.tree.purge()
        self.tree.defers_removal = False

    def _record_event(self, event: Event) -> None:
        self.events.append(event)
        self.unpublished.append(event)
        self.index = event.node.modified

    @property
    def oldest_watchable_index(self) -> int:
        """The oldest index at which a watch can start."""
        return max(self.known_from, self.index - EVENTS_KEPT + 1)

    # ---- reads

    def events_from(self, index: int) -> Iterator[Event]:
        """Return the events from ``index`` on, in order.

        Raises:
            V2Error: EVENT_INDEX_CLEARED if some of them are no longer in the history.
        """
        first = self.oldest_watchable_index
        is_history_incomplete = first > 1
        if is_history_incomplete and index < first:
            cause = f"the requested history has been cleared [{first}/{index}]"
            raise V2Error(Reason.EVENT_INDEX_CLEARED, cause, self.index)
        return (event for event in self.events if event.node.modified >= index)

    # ---- persistence

    def take_rows(self) -> Iterator[Row]:
        """Return the rows changed since the last call, encoded lazily. A value of None is a deletion."""
        rows = self._earlier_rows
        self._earlier_rows = []
        if not self.tree.defers_removal:  # otherwise an entry is only partly applied
            rows += self._take_changed_rows()
        return _encoded(rows)

    def _take_changed_rows(self) -> list[_Rows]:
        """Take the changes since the last call: those of both trees, the index, and the event history."""
        rows = _take_node_rows(_BUCKET, self.tree) + _take_node_rows(_SECRETS_BUCKET, self.secrets)
        saved_index = self._saved_index
        self._saved_index = self.index
        if self.index != saved_index:
            rows.append((_BUCKET, (INDEX_KEY,), (self._index_row,)))
            rows += self._take_history_rows(saved_index)
        return rows

    def _take_history_rows(self, saved_index: int) -> list[_Rows]:
        """Return the rows of the events after ``saved_index``, and the deletions of outdated event rows."""
        newest_first = list(takewhile(lambda event: event.node.modified > saved_index, reversed(self.events)))
        keys, event_rows = self._history.add(reversed(newest_first))
        rows: list[_Rows] = [(HISTORY_BUCKET, keys, event_rows)]
        for outdated_key in self._history.drop(self.oldest_watchable_index):
            rows.append((HISTORY_BUCKET, (outdated_key,), (None,)))
        return rows

    @property
    def _index_row(self) -> tuple[int, int]:
        return self.index, self.known_from

    def scan(self, bucket: str) -> Iterator[tuple[bytes, bytes]]:
        """Yield a bucket's rows by key, as the backend stores them. Events are not included."""
        tree = {_BUCKET: self.tree, _SECRETS_BUCKET: self.secrets}[bucket]
        rows = {row_key(path): msgspec.msgpack.encode(node) for path, node in tree.nodes.items() if node.key}
        if bucket == _BUCKET:
            rows[INDEX_KEY] = msgspec.msgpack.encode(self._index_row)
        yield from sorted(rows.items())

    def loaders(self) -> dict[str, Callable[[bytes, bytes], None]]:
        """Return the row loader of each bucket. Call ``finish_loading`` after the last row.

        A loader raises ``Corruption`` if it cannot decode a row.
        """
        return {
            _BUCKET: partial(self._load, self.tree),
            _SECRETS_BUCKET: partial(self._load, self.secrets),
            **self._history.loaders(),
        }

    def _load(self, tree: Tree, key: bytes, value: bytes) -> None:
        try:
            if key == INDEX_KEY:
                self.index, self.known_from = msgspec.msgpack.decode(value, type=tuple[int, int])
            else:
                tree.load(msgspec.msgpack.decode(value, type=Node))
        except (msgspec.MsgspecError, ValueError) as error:
            raise Corruption(f"v2 node with key {key!r}: {error}") from error

    def finish_loading(self) -> None:
        """Finish loading after the last row."""
        self.events.extend(self._history.finish_loading())
        self._saved_index = self.index


def _take_node_rows(bucket: str, tree: Tree) -> list[_Rows]:
    """Return the rows of the nodes that were deleted or written since the last call.

    The deletions come first, so that a node that was deleted and then created again is stored.
    """
    written_paths = tree.touched
    tree.touched = {}
    rows: list[_Rows] = [(bucket, paths, repeat(None, len(paths))) for paths in tree.deleted]
    tree.deleted = []
    nodes = list(map(tree.nodes.get, written_paths))  # None for a node that was deleted after its write
    rows.append((bucket, written_paths, nodes))
    return rows


def _encoded(groups: Iterable[_Rows]) -> Iterator[Row]:
    """Encode rows that are named by path or key. A value of None is a deletion."""
    for bucket, names, values in groups:
        for name, value in zip(names, values, strict=True):
            key = row_key(name) if isinstance(name, str) else name
            yield bucket, key, None if value is None else msgspec.msgpack.encode(value)
