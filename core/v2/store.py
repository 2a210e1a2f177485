"""The store of API 2: the tree, the index that counts its changes, and the last 1,000 of them.

Every write that succeeds takes the next index; what the members say about themselves takes one, too
(``count``), because etcd keeps them in this store. The last changes are a part of the state, so that a watch
may begin in the past on every member, and after a restart.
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
from ..row_key import row_key
from .errors import Reason, V2Error
from .event_history import PAST_BUCKET, EventRows
from .tree import Tree
from .values import Event, Expiry, Node, Write
from .write import remove, rule_for

__all__ = ["EVENTS_KEPT", "INDEX_KEY", "Dump", "V2Store"]

#: Indexes whose events a watch can be told afterwards.
EVENTS_KEPT: Final = 1000
#: Events that wait to be told; whoever tells them takes them after each batch of entries.
_UNTOLD_MAX: Final = 4096

_BUCKET: Final = "v2"
_SECRETS_BUCKET: Final = "v2_secrets"
#: Of the row that is no node; the others are named by their paths.
INDEX_KEY: Final = b"index"

Row = tuple[str, bytes, bytes | None]

_write = msgspec.msgpack.Decoder(Write)
_expiry = msgspec.msgpack.Decoder(Expiry)


class Dump(msgspec.Struct, array_like=True):
    """A whole store. Fields may only be appended."""

    index: int = 0
    known_from: int = 1
    nodes: list[Node] = []
    events: list[Event] = []
    secrets: list[Node] = []


class V2Store:
    """One member's copy. Mutable; only the state machine changes it."""

    def __init__(self) -> None:
        self.index = 0
        self.tree = Tree()
        self.secrets = Tree()  # users and roles: see ``access``
        #: The newest, those of the last ``EVENTS_KEPT`` indexes among them.
        self.events: deque[Event] = deque(maxlen=EVENTS_KEPT)
        self.known_from = 1  # events before this index were never here
        self.newest = Event("", Node())  # what the last write did, for who waits for it
        #: Events that nobody has been told of yet.
        self.untold: deque[Event] = deque(maxlen=_UNTOLD_MAX)
        #: This member's own counts, by etcd's names.
        self.tally: defaultdict[str, int] = defaultdict(int)  # counts in a third of a Counter's time
        self._saved_index = 0  # of the rows that were taken last
        self._past = EventRows()

    # ---- changes, by the state machine

    def count(self, changes: int) -> None:
        """Something was written that etcd keeps in this store."""
        self.index += changes

    def write(self, payload: bytes) -> None:
        """Carry out a ``Write`` as it stands in the log.

        Raises:
            V2Error: it cannot be done; nothing was changed.
            RpcError: it is none.
        """
        try:
            request = _write.decode(payload)
        except msgspec.MsgspecError:
            raise rpc_errors.undecodable("a request of API 2") from None
        name, rule = rule_for(request)
        tree = self.secrets if request.secret else self.tree
        try:
            if request.path == "/" and request.method != "POST":
                raise V2Error(Reason.ROOT_READ_ONLY, "/")
            event = rule(tree, request, self.index + 1)
        except V2Error as refusal:
            refusal.index = self.index
            self.tally[f"{name}Fail"] += 1
            raise
        self.tally[f"{name}Success"] += 1
        self.newest = event
        if request.secret:
            self.index = event.node.modified
        else:
            self._happened(event)

    def expire(self, payload: bytes) -> None:
        """Carry out an ``Expiry``: what has got another TTL since it was counted stays."""
        try:
            expiry = _expiry.decode(payload)
        except msgspec.MsgspecError:
            raise rpc_errors.undecodable("an expiry of API 2") from None
        tree = self.tree
        for path, end in expiry.nodes:
            if tree.ends.get(path) == end:
                now = max(expiry.now, end)
                self._happened(remove(tree, tree.nodes[path], now, self.index + 1, "expire"))
                self.tally["expireCount"] += 1

    def _happened(self, event: Event) -> None:
        self.events.append(event)
        self.untold.append(event)
        self.index = event.node.modified

    @property
    def remembered_from(self) -> int:
        """The index from which on a watch may begin."""
        return max(self.known_from, self.index - EVENTS_KEPT + 1)

    # ---- reads

    def events_from(self, index: int) -> Iterator[Event]:
        """The events with that index or a later one, in order.

        Raises:
            V2Error: EVENT_INDEX_CLEARED, some of them are gone.
        """
        first = self.remembered_from
        if index < first > 1:
            cause = f"the requested history has been cleared [{first}/{index}]"
            raise V2Error(Reason.EVENT_INDEX_CLEARED, cause, self.index)
        return (event for event in self.events if event.node.modified >= index)

    # ---- the durable form

    def take_rows(self) -> Iterator[Row]:
        """The rows that differ since the last call; None: gone. They are encoded when they are iterated."""
        found: list[tuple[str, Iterable[bytes | str], Iterable[Any]]] = []
        for bucket, tree in ((_BUCKET, self.tree), (_SECRETS_BUCKET, self.secrets)):
            touched, tree.touched = tree.touched, {}
            found += ((bucket, paths, repeat(None, len(paths))) for paths in tree.gone)
            tree.gone = []  # what has come back since is touched, and told of after this
            found.append((bucket, touched, list(map(tree.nodes.get, touched))))
        saved, self._saved_index = self._saved_index, self.index
        if self.index != saved:
            found.append((_BUCKET, (INDEX_KEY,), (self._index_row,)))
            events = list(takewhile(lambda event: event.node.modified > saved, reversed(self.events)))
            found.append((PAST_BUCKET, *self._past.add(reversed(events))))
            found += ((PAST_BUCKET, (key,), (None,)) for key in self._past.drop(self.remembered_from))
        return _encoded(found)

    @property
    def _index_row(self) -> tuple[int, int]:
        return self.index, self.known_from

    def scan(self, bucket: str) -> Iterator[tuple[bytes, bytes]]:
        """The rows of a bucket by key, as a backend holds them; events are left out."""
        tree = {_BUCKET: self.tree, _SECRETS_BUCKET: self.secrets}[bucket]
        rows = {row_key(path): msgspec.msgpack.encode(node) for path, node in tree.nodes.items() if node.key}
        if bucket == _BUCKET:
            rows[INDEX_KEY] = msgspec.msgpack.encode(self._index_row)
        yield from sorted(rows.items())

    def loaders(self) -> dict[str, Callable[[bytes, bytes], None]]:
        """By bucket, what takes a row back; ``settle`` must follow the last one.

        They raise ``Corruption`` for a row that cannot be decoded.
        """
        return {
            _BUCKET: partial(self._load, self.tree),
            _SECRETS_BUCKET: partial(self._load, self.secrets),
            **self._past.loaders(),
        }

    def _load(self, tree: Tree, key: bytes, value: bytes) -> None:
        try:
            if key == INDEX_KEY:
                self.index, self.known_from = msgspec.msgpack.decode(value, type=tuple[int, int])
            else:
                tree.load(msgspec.msgpack.decode(value, type=Node))
        except (msgspec.MsgspecError, ValueError) as error:
            raise Corruption(f"a node of API 2, key {key!r}: {error}") from error

    def settle(self) -> None:
        """All rows have been taken back."""
        self.events.extend(self._past.settle())
        self._saved_index = self.index

    def dump(self) -> Dump:
        """Everything that members must agree about; equal states give equal values."""
        events = list(self.events_from(self.remembered_from))
        return Dump(self.index, self.known_from, self.tree.dump(), events, self.secrets.dump())

    def restore(self, dump: Dump) -> None:
        """Become what was dumped; for an empty store."""
        self.index, self.known_from = dump.index, dump.known_from
        self.events.extend(dump.events)
        for node in dump.nodes:
            self.tree.load(node)
        for node in dump.secrets:
            self.secrets.load(node)
        self.settle()


def _encoded(found: Iterable[tuple[str, Iterable[bytes | str], Iterable[Any]]]) -> Iterator[Row]:
    """Rows of buckets whose names are paths or keys, and whose values are None when they are gone."""
    for bucket, names, values in found:
        for name, value in zip(names, values, strict=True):
            key = row_key(name) if isinstance(name, str) else name
            yield bucket, key, None if value is None else msgspec.msgpack.encode(value)
