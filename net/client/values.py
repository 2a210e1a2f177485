"""What the cluster answers, in the questioner's own type: ``str`` or ``bytes``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import AnyStr, Generic, overload

import msgspec

from .encoding import Reader
from .rpc import values

__all__ = ["Event", "KeyValue", "Listing", "event_of", "key_value_of"]


class KeyValue(msgspec.Struct, Generic[AnyStr], frozen=True):
    """A key as it was at some revision. The names are etcd's.

    Example::

        await db.put("greeting", "hello")
        entry = await db.entry("greeting")
        assert entry.value == "hello" and entry.version == 1
    """

    key: AnyStr
    value: AnyStr
    create_revision: int  # when it came to be
    mod_revision: int  # when it was last put
    version: int  # how often it was put since it came to be
    lease: int  # the lease that it goes with; 0: none


class Event(msgspec.Struct, Generic[AnyStr], frozen=True):
    """One change of one key.

    Example::

        async for event in db.watch("greeting", since=await db.put("greeting", "hello") - 1):
            assert event.created and event.value == "hello"
            break
    """

    key: AnyStr
    value: AnyStr | None  # None: it was deleted
    revision: int  # when
    created: bool  # the key was not there before


class Listing(Sequence[KeyValue[AnyStr]]):
    """Keys with their values in order of the keys, as they were at ``revision``.

    ``more``: there were others, beyond the limit that was asked for.

    Example::

        await db.put("jobs/1", "new")
        jobs = await db.range(prefix="jobs/")
        assert jobs.as_dict() == {"jobs/1": "new"}
        assert [job.key for job in jobs] == ["jobs/1"]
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
        """Values by their keys."""
        return {row.key: row.value for row in self._rows}


def key_value_of(stored: values.KeyValue, read: Reader[AnyStr]) -> KeyValue[AnyStr]:
    """A stored record in the questioner's type."""
    return KeyValue(
        read(stored.key),
        read(stored.value),
        stored.create_revision,
        stored.mod_revision,
        stored.version,
        stored.lease,
    )


def event_of(stored: values.Event, read: Reader[AnyStr]) -> Event[AnyStr]:
    """A change in the questioner's type."""
    kv = stored.kv
    value = None if stored.kind == "delete" else read(kv.value)
    return Event(read(kv.key), value, kv.mod_revision, kv.version == 1)
