"""Histories: the clients' requests and responses, with their times.

A history is a list of operations. Each has an invocation time and, unless it is indeterminate, a return time.
Times are integers on one observer's clock: nanoseconds if the recording had a clock, otherwise positions in
the log. All times are distinct, so "A returned before B was invoked" has no ties. As in Jepsen, the outcome
is ``ok``, ``fail`` (definitely no effect) or ``info`` (indeterminate: it may take effect at any time after
its invocation, or never).

A history also contains the watch streams, with every batch that they delivered.

On disk, a history is a CBOR sequence (``cbor_seq``) or JSON lines: a ``Header``, followed by the operations
and watches in completion order. Values are frozen, and containers are tuples.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Literal, TypeAlias

import msgspec

from .cbor_seq import read_sequence, write_sequence

Outcome: TypeAlias = Literal["ok", "fail", "info"]


class _Record(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """Decoding rejects unknown fields: a misspelled field must not be read as its default."""


class Kv(_Record, frozen=True, array_like=True):
    """A key as etcd returns it. ``version`` counts the puts since ``create_revision``, from 1."""

    key: str
    value: str
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0


class View(_Record, frozen=True, omit_defaults=True):
    """The range options of a get. "" and 0 are etcd's defaults.

    ``order`` is ascend or descend. ``target`` is key, version, create, mod or value. The inclusive bounds
    filter the returned keys by revision.
    """

    limit: int = 0
    order: str = ""
    target: str = ""
    keys_only: bool = False
    count_only: bool = False
    min_mod: int = 0
    max_mod: int = 0
    min_create: int = 0
    max_create: int = 0


class Comparison(_Record, frozen=True, array_like=True):
    """A transaction guard. ``target`` is value, version, create, mod or lease; ``relation`` is = != < or >.

    With a ``range_end``, the comparison must hold for every key in the range.
    """

    key: str
    target: str
    relation: str
    operand: str | int
    range_end: str = ""


class Request(_Record, frozen=True, array_like=True):
    """A key-value request or transaction step. ``f`` is put, get, delete or txn.

    See ``Operation`` for the fields.
    """

    f: str
    key: str = ""
    value: str = ""
    range_end: str = ""
    prev_kv: bool = False
    lease: int = 0
    keep: str = ""
    view: View | None = None
    at: int = 0
    txn: Txn | None = None
    serializable: bool = False

    def flatten(self) -> Iterator[Request]:
        """Yield this request and, recursively, the steps of both of its branches."""
        yield self
        if self.txn is not None:
            for step in (*self.txn.then, *self.txn.otherwise):
                yield from step.flatten()


class Txn(_Record, frozen=True, tag="txn"):
    """A transaction request: run ``then`` if every comparison holds, else ``otherwise``."""

    compare: tuple[Comparison, ...]
    then: tuple[Request, ...] = ()
    otherwise: tuple[Request, ...] = ()


class Response(_Record, frozen=True, omit_defaults=True, tag="response"):
    """An etcd response.

    ``revision`` is the header revision (0 in the responses of transaction steps). ``kvs`` holds a get's
    results, or the previous values that a put or delete requested. ``count`` is the count of a get or delete,
    or -1 if it was not recorded. ``more`` means that the limit truncated the results. ``succeeded`` and
    ``responses`` apply to transactions.
    """

    revision: int = 0
    kvs: tuple[Kv, ...] = ()
    count: int = -1
    more: bool = False
    succeeded: bool | None = None
    responses: tuple[Response, ...] = ()


class Term(_Record, frozen=True, tag="term"):
    """A value other than an integer, a string or None, e.g. an EDN keyword. It equals only the same text."""

    text: str

    def __repr__(self) -> str:
        return self.text


Scalar: TypeAlias = int | str | Term | None
Value: TypeAlias = bool | Scalar | tuple[Scalar, ...] | Txn
Result: TypeAlias = bool | Scalar | tuple[Scalar, ...] | Response


class Operation(_Record, frozen=True, omit_defaults=True, tag="op", tag_field="type"):
    """One operation of one process.

    ``process`` numbers the client. ``invoke`` and ``returned`` are the times of the request and the response.
    ``outcome`` is "ok", "fail" (it had no effect) or "info" (it may take effect at any later time, or never).

    ``f`` and ``value`` are the request: read, write, cas (value: the pair expected, new), put, append, get,
    delete or txn. ``result`` is the response. ``returned`` is None if and only if the outcome is info.
    ``serializable`` marks a read that may be stale. ``at`` is the revision that a get requested (0: the
    latest). ``range_end`` is as in etcd: "" for one key. ``keep`` is what a put leaves unchanged: "", value,
    lease or both.

    In a workload file, ``check_operations`` gets the value that ``client`` has returned as ``result``. A
    stored history keeps None, booleans, integers, strings and flat tuples, and the text of any other value.

    A record with ``is_note`` is not a call: a workload has observed something, or has made a check. The note
    "expire" states that its ``lease`` may expire at any time after ``invoke``.

    Example::

        def check_operations(calls: tuple[tercet.Operation, ...]) -> str | None:  # in a workload file
            return None if any(call.outcome == "ok" for call in calls) else "no call succeeded"
    """

    process: int
    f: str
    invoke: int
    returned: int | None = None
    outcome: Outcome = "info"
    key: str = ""
    value: Value = None
    result: Result = None
    range_end: str = ""
    serializable: bool = False
    at: int = 0
    prev_kv: bool = False
    lease: int = 0
    keep: str = ""
    view: View | None = None
    member: str = ""  # the member that received the request
    error: str = ""  # why the outcome is not ok; if it is ok, an anomaly that the workload found
    description: str = ""  # the call and its response as text, if the other fields cannot hold them
    is_note: bool = False


class WatchEvent(_Record, frozen=True, omit_defaults=True):
    """One watch event. The ``kv`` of a delete has only the key and the revision of the deletion."""

    f: Literal["put", "delete"]
    kv: Kv
    prev: Kv | None = None


class WatchBatch(_Record, frozen=True, omit_defaults=True):
    """One response of a watch stream. Without events it is a progress notification."""

    time: int
    revision: int  # header revision
    events: tuple[WatchEvent, ...] = ()


class Watch(_Record, frozen=True, omit_defaults=True, tag="watch", tag_field="type"):
    """One watch over its lifetime: the request and every batch in arrival order.

    ``start_revision`` 0 means ``created_revision`` + 1. ``compact_revision`` is set if the server canceled
    the watch because its start revision was compacted. ``undelivered`` is a revision that the watch failed to
    deliver in time after all faults had healed, or 0.
    """

    process: int
    key: str
    invoke: int
    range_end: str = ""
    start_revision: int = 0
    created_revision: int = 0
    prev_kv: bool = False
    filters: tuple[Literal["put", "delete"], ...] = ()  # event types to EXCLUDE
    batches: tuple[WatchBatch, ...] = ()
    compact_revision: int = 0
    member: str = ""
    undelivered: int = 0


class Header(_Record, frozen=True, omit_defaults=True, tag="history", tag_field="type"):
    """The first item of a history: its model and what is known about the store.

    Attributes:
        closed: The store had no other writers, so every revision must be accounted for.
        healed: The time at which all faults had healed; 0 if unknown.
        fast_clocks: The fraction by which members' clocks may have run fast; 1 if they may have jumped.
        compactions: (time, revision) of each requested compaction.
        elections: The times at which a new leader took over.
        handover_seconds: How much of a lease's elapsed time a leader change may lose; 0 means all of it.
        features: The feature workloads that also wrote to the store. They create revisions, but change only
            keys under ``g/``.
        retention: The auto-compaction retention in seconds; 0 if disabled.
        initial: The value of every register before its first write (register models only).
    """

    model: str = "etcd"
    format: int = 1
    start_revision: int = 1  # the store's revision before the first operation
    closed: bool = True
    seed: int | None = None
    healed: int = 0
    fast_clocks: float = 0.0
    compactions: tuple[tuple[int, int], ...] = ()
    elections: tuple[int, ...] = ()
    handover_seconds: float = 0.0
    features: tuple[str, ...] = ()
    retention: float = 0.0
    initial: Scalar = None


class NemesisEvent(_Record, frozen=True):
    """The nemesis starts or ends a fault, just before the client's event that has this ``time``."""

    time: int
    f: str
    value: str = ""  # as in the file; "" for nil


class History(msgspec.Struct, frozen=True):
    """A complete recording. Only one in Jepsen's formats has ``nemesis``, and no checker reads it."""

    operations: tuple[Operation, ...]
    watches: tuple[Watch, ...] = ()
    header: Header = Header()
    nemesis: tuple[NemesisEvent, ...] = ()

    @property
    def compactions(self) -> list[tuple[int, int]]:
        """(time, revision) of every requested compaction, regardless of its outcome."""
        requested = (
            (operation.invoke, operation.at) for operation in self.operations if operation.f == "compact"
        )
        return sorted((*self.header.compactions, *requested))

    def __len__(self) -> int:
        return len(self.operations)


#: Raises ``ValueError`` for an operation that cannot be checked in a history with this header.
Validator: TypeAlias = Callable[[Header, Operation], None]

#: The ``f`` of the note whose ``error`` describes a bug in a workload file.
MISTAKE = "mistake"
#: That of the note whose ``error`` is the result of a workload file's check of all calls.
CHECK_OPERATIONS = "check_operations"
#: The format name in the first item of a history file.
FORMAT = "tercet-history"
_decoder: msgspec.json.Decoder[Header | Operation | Watch] = msgspec.json.Decoder(Header | Operation | Watch)
# JSON lines may come from other programs, so the earlier names of the response type and of three fields load.
_RENAMED_FIELDS = {b"answers": b"responses", b"offices": b"elections", b"owed": b"undelivered"}
_FORMER_NAME = re.compile(rb'"type"\s*:\s*"answer"|(?<!\\)"(%s)"\s*:' % b"|".join(_RENAMED_FIELDS))


def encode(history: History) -> bytes:
    """Encode a history as a CBOR sequence."""
    return b"".join(write_sequence(FORMAT, 1, (history.header, *history.operations, *history.watches)))


def decode(data: bytes, validate: Validator | None = None) -> History:
    """Read what ``encode`` wrote. Raises ``ValueError`` with the number of an item that is not valid."""
    _, items = read_sequence(data, FORMAT, 1, Header | Operation | Watch)
    return _assemble(enumerate(items, 1), "item", validate)


def decode_lines(data: bytes, validate: Validator | None = None) -> History:
    """Read a history in JSON lines. Raises ``ValueError`` with the number of a line that is not valid."""
    return _assemble(_lines(data), "line", validate)


def _lines(data: bytes) -> Iterator[tuple[int, Header | Operation | Watch]]:
    """Yield the number and the item of each line that is not blank."""
    for number, line in enumerate(data.splitlines(), 1):
        if line.strip():
            try:
                yield number, _decoder.decode(_FORMER_NAME.sub(_current_name, line))
            except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
                raise ValueError(f"line {number}: {error}") from error


def _current_name(match: re.Match[bytes]) -> bytes:
    """Return the replacement for a match of ``_FORMER_NAME``."""
    former_field = match[1]
    if former_field is None:
        return b'"type":"response"'
    return b'"%s":' % _RENAMED_FIELDS[former_field]


def _assemble(
    items: Iterable[tuple[int, Header | Operation | Watch]], unit: str, validate: Validator | None
) -> History:
    """Build a history from numbered items. Only the first one may be a header.

    The message of a ``ValueError`` starts with ``unit`` and the number of the invalid item, as in "line 7".
    """
    operations: list[Operation] = []
    watches: list[Watch] = []
    header = Header()
    for position, (number, item) in enumerate(items):
        try:
            if isinstance(item, Operation):
                _require_times(item)
                if validate is not None:
                    validate(header, item)
                operations.append(item)
            elif isinstance(item, Watch):
                watches.append(item)
            elif position > 0:
                raise ValueError("a header must come first; check each history separately")
            elif item.format != header.format:
                raise ValueError(f"unknown format {item.format}: this program reads {header.format}")
            else:
                header = item
        except ValueError as error:
            raise ValueError(f"{unit} {number}: {error}") from None
    return History(tuple(operations), tuple(watches), header)


def _require_times(operation: Operation) -> None:
    if (operation.returned is None) != (operation.outcome == "info"):
        raise ValueError("need a return time exactly when the outcome is known")
    if operation.returned is not None and operation.returned <= operation.invoke:
        raise ValueError(f"need invoke < returned, got {operation.invoke} and {operation.returned}")
