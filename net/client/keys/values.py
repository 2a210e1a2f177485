"""Result types of the public API, generic over ``str`` and ``bytes``. ``KeyValue`` is shared with ``rpc``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import AnyStr, Generic, overload

import msgspec

from tercet.core.wire.proto import kv_pb2

from ..rpc.encoding import Reader
from ..rpc.values import KeyValue


class Event(msgspec.Struct, Generic[AnyStr], frozen=True, gc=False):
    """One change to one key, delivered by a watch.

    Example::

        async for event in db.watch("greeting", since=await db.put("greeting", "hello") - 1):
            assert event.created and event.value == "hello"
            break

    Attributes:
        key: The key that changed.
        value: The new value, or None if the key was deleted.
        revision: The revision of the change.
        created: True if this change created the key.
    """

    key: AnyStr
    value: AnyStr | None
    revision: int
    created: bool


class Listing(Sequence[KeyValue[AnyStr]]):
    """The result of a range read: a sequence of ``KeyValue``, sorted by key.

    Example::

        await db.put("jobs/1", "new")
        jobs = await db.range(prefix="jobs/")
        assert jobs.as_dict() == {"jobs/1": "new"}
        assert [job.key for job in jobs] == ["jobs/1"]

    Attributes:
        revision: The revision at which the keys were read.
        more: True if the range has more keys than ``limit`` allowed.
    """

    __slots__ = ("_rows", "more", "revision")

    def __init__(self, rows: tuple[KeyValue[AnyStr], ...], revision: int, more: bool) -> None:
        self._rows: tuple[KeyValue[AnyStr], ...] = rows
        self.revision = revision
        self.more = more

    @overload
    def __getitem__(self, index: int) -> KeyValue[AnyStr]: ...

    @overload
    def __getitem__(self, index: slice) -> tuple[KeyValue[AnyStr], ...]: ...

    def __getitem__(self, index: int | slice) -> KeyValue[AnyStr] | tuple[KeyValue[AnyStr], ...]:
        return self._rows[index]

    def __len__(self) -> int:
        return len(self._rows)

    def __iter__(self) -> Iterator[KeyValue[AnyStr]]:
        return iter(self._rows)

    def __repr__(self) -> str:
        return f"<{self.as_dict()!r} at revision {self.revision}>"

    def as_dict(self) -> dict[AnyStr, AnyStr]:
        """Return a dictionary that maps each key to its value."""
        return {row.key: row.value for row in self._rows}


def key_value_of(stored: KeyValue[bytes] | kv_pb2.KeyValue, read: Reader[AnyStr]) -> KeyValue[AnyStr]:
    """Convert a stored key-value pair to the caller's string type."""
    return KeyValue(
        read(stored.key),
        read(stored.value),
        stored.create_revision,
        stored.mod_revision,
        stored.version,
        stored.lease,
    )


def events_of(messages: Iterable[kv_pb2.Event], read: Reader[AnyStr]) -> list[Event[AnyStr]]:
    """Convert the events of a watch response to the caller's string type."""
    deletion = kv_pb2.Event.DELETE
    events = []
    for message in messages:
        kv = message.kv
        value = None if message.type == deletion else read(kv.value)
        events.append(Event(read(kv.key), value, kv.mod_revision, kv.version == 1))
    return events
