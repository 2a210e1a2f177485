"""Histories: what clients asked, what they were told, and when.

A history is a list of operations. Each has a time of invocation and, unless its outcome is unknown, a
time of return; both are integers on one observer's clock, in nanoseconds where the recording had a clock
and positions in the log where it had none. Every point of time is used once, so "A returned before B was
invoked" is never a matter of ties. The outcome is one of three: ``ok``; ``fail`` (definite: it had no
effect); ``info`` (unknown: it may take effect at any time after its invocation, or never).

Watch streams are part of a history, too: what each delivered, batch by batch.

On disk a history is a CBOR sequence (``sequence``) or JSON lines: one ``Header`` first, then one operation or
watch after the other, in the order in which they were finished. Values are frozen; containers are tuples.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Literal, TypeAlias

import msgspec

from .cbor_seq import read_sequence, write_sequence

__all__ = [
    "FORMAT",
    "Comparison",
    "Header",
    "History",
    "Kv",
    "Operation",
    "Outcome",
    "Request",
    "Response",
    "Result",
    "Scalar",
    "Term",
    "Txn",
    "Validator",
    "Value",
    "View",
    "Watch",
    "WatchBatch",
    "WatchEvent",
    "decode",
    "decode_lines",
    "encode",
]

Outcome: TypeAlias = Literal["ok", "fail", "info"]


class _Record(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """Decoding rejects unknown fields: a misspelled field must not be read as its default."""


class Kv(_Record, frozen=True, array_like=True):
    """One key as etcd shows it. ``version`` counts the puts since ``create_revision``, from 1."""

    key: str
    value: str
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0


class View(_Record, frozen=True, omit_defaults=True):
    """How a get wants its range shown; "" and 0 are etcd's own defaults.

    ``order`` is ascend or descend, ``target`` key, version, create, mod or value. The bounds are on the
    revisions of the keys that are shown, both ends included.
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
    """One guard of a transaction: ``target`` is value, version, create, mod or lease, ``relation`` = != < >.

    With a ``range_end`` every key of the range must hold.
    """

    key: str
    target: str
    relation: str
    operand: str | int
    range_end: str = ""


class Request(_Record, frozen=True, array_like=True):
    """What is asked of the keys, alone or as a step of a transaction: ``f`` is put, get, delete or txn.

    The fields are those of ``Operation``.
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


class Txn(_Record, frozen=True, tag="txn"):
    """A transaction as asked: ``then`` when every comparison holds, else ``otherwise``."""

    compare: tuple[Comparison, ...]
    then: tuple[Request, ...] = ()
    otherwise: tuple[Request, ...] = ()


class Response(_Record, frozen=True, omit_defaults=True, tag="answer"):
    """What etcd answered.

    ``revision`` is the header's (0 inside a transaction's answers). ``kvs`` are a get's results, or the
    previous values that a put or delete was asked to return. ``count`` is a get's or delete's count, -1
    when it was not recorded, and ``more`` says that a limit cut some off. ``succeeded`` and ``answers``
    belong to transactions.
    """

    revision: int = 0
    kvs: tuple[Kv, ...] = ()
    count: int = -1
    more: bool = False
    succeeded: bool | None = None
    answers: tuple[Response, ...] = ()


class Term(_Record, frozen=True, tag="term"):
    """A value other than an integer, a string or None, e.g. an EDN keyword. It equals only the same text."""

    text: str

    def __repr__(self) -> str:
        return self.text


Scalar: TypeAlias = int | str | Term | None
Value: TypeAlias = bool | Scalar | tuple[Scalar, ...] | Txn
Result: TypeAlias = bool | Scalar | tuple[Scalar, ...] | Response


class Operation(_Record, frozen=True, omit_defaults=True, tag="op", tag_field="type"):
    """One call of one process.

    ``f`` and ``value`` are what was asked: read, write, cas (value: the pair from, to), put, append, get,
    delete, txn. ``result`` is what came back. ``returned`` is None when and only when the outcome is info.
    ``serializable`` marks a read that may be stale; ``at`` is the past revision that a get asked for (0:
    the present). ``range_end`` is etcd's: "" for one key. ``keep`` is what a put leaves as it is: "", value,
    lease or both.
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
    member: str = ""  # who was asked
    error: str = ""  # why the outcome is not ok; when it is, what a user's own workload found wrong


class WatchEvent(_Record, frozen=True, omit_defaults=True):
    """One event of a watch. A delete's ``kv`` carries the key and the revision of the deletion only."""

    f: Literal["put", "delete"]
    kv: Kv
    prev: Kv | None = None


class WatchBatch(_Record, frozen=True, omit_defaults=True):
    """One response of a watch stream. Without events it is a progress notification."""

    time: int
    revision: int  # the header's
    events: tuple[WatchEvent, ...] = ()


class Watch(_Record, frozen=True, omit_defaults=True, tag="watch", tag_field="type"):
    """One watch from its creation to its end: what was asked and every batch in the order of arrival.

    ``start_revision`` 0 means from ``created_revision`` + 1 on. ``compact_revision`` is set when the server
    cancelled the watch because its start had been compacted. ``owed`` is a revision that it had time to tell
    of, after everything was healed, and did not; 0: there was none.
    """

    process: int
    key: str
    invoke: int
    range_end: str = ""
    start_revision: int = 0
    created_revision: int = 0
    prev_kv: bool = False
    filters: tuple[Literal["put", "delete"], ...] = ()  # kinds of event that are NOT wanted
    batches: tuple[WatchBatch, ...] = ()
    compact_revision: int = 0
    member: str = ""
    owed: int = 0


class Header(_Record, frozen=True, omit_defaults=True, tag="history", tag_field="type"):
    """The first line of a file: which model checks it, and what is known of the store at the start.

    ``closed`` says that nobody else wrote to the store, so every revision must be accounted for. ``healed``
    is the time from which on nothing was broken any more; 0: not known. ``fast_clocks`` is the share by which
    the members' clocks may have run fast, 1 when they may have leapt anywhere. ``compactions`` are the times
    at which one was asked for, and its revision. ``offices`` are the times at which a leader took office, and
    ``handover_seconds`` what of a lease's counted time each of these may cost; 0: all of it. ``features``:
    who else wrote to the store, below ``g/`` only: revisions may be theirs, keys elsewhere never are.
    ``retention``: members compact by themselves what is older than so many seconds; 0: they never do.
    ``initial``: the value of every register before its first write (register models only).
    """

    model: str = "etcd"
    format: int = 1
    start_revision: int = 1  # the store's revision before the first operation
    closed: bool = True
    seed: int | None = None
    healed: int = 0
    fast_clocks: float = 0.0
    compactions: tuple[tuple[int, int], ...] = ()
    offices: tuple[int, ...] = ()
    handover_seconds: float = 0.0
    features: tuple[str, ...] = ()
    retention: float = 0.0
    initial: Scalar = None


class History(msgspec.Struct, frozen=True):
    """A whole recording."""

    operations: tuple[Operation, ...]
    watches: tuple[Watch, ...] = ()
    header: Header = Header()

    @property
    def compactions(self) -> list[tuple[int, int]]:
        """When somebody asked for one, and of which revision; whatever became of it."""
        asked = ((o.invoke, o.at) for o in self.operations if o.f == "compact")
        return sorted((*self.header.compactions, *asked))

    def __len__(self) -> int:
        return len(self.operations)


#: Raises ``ValueError`` for an operation that cannot be checked in a history with this header.
Validator: TypeAlias = Callable[[Header, Operation], None]

#: What the first item of a history's file says.
FORMAT = "tercet-history"
_decoder: msgspec.json.Decoder[Header | Operation | Watch] = msgspec.json.Decoder(Header | Operation | Watch)


def encode(history: History) -> bytes:
    """The history as a CBOR sequence."""
    return b"".join(write_sequence(FORMAT, 1, (history.header, *history.operations, *history.watches)))


def decode(data: bytes, validate: Validator | None = None) -> History:
    """Read what ``encode`` wrote. Raises ``ValueError`` with the number of an item that is not valid."""
    _, items = read_sequence(data, FORMAT, 1, Header | Operation | Watch)
    return _assembled(enumerate(items, 1), "item", validate)


def decode_lines(data: bytes, validate: Validator | None = None) -> History:
    """Read a history in JSON lines. Raises ``ValueError`` with the number of a line that is not valid."""
    return _assembled(_lines(data), "line", validate)


def _lines(data: bytes) -> Iterator[tuple[int, Header | Operation | Watch]]:
    for number, line in enumerate(data.splitlines(), 1):
        if line.strip():
            try:
                yield number, _decoder.decode(line)
            except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
                raise ValueError(f"line {number}: {error}") from error


def _assembled(
    items: Iterable[tuple[int, Header | Operation | Watch]], unit: str, validate: Validator | None
) -> History:
    """Build a history from numbered items; ``unit`` is what the numbers count in error messages."""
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
            elif position:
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
