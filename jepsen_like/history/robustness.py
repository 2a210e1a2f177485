"""Read a report of etcd's robustness tests as an etcd history.

A report has a directory ``client-N`` for each client, with ``operations.json`` and ``watch.json``: series of
JSON values. It omits the create revisions and leases of keys and the versions in watch events, so the reader
derives them from the recorded writes and events. Everything that the report does record is passed on
unchanged and checked. As in etcd's model, the store starts empty, leases never expire, and a request that
returned an error may still take effect.

Source: the packages tests/robustness/report and tests/robustness/model of etcd 3.6 and 3.7. They have the
same fields, but 3.7 omits many empty values that 3.6 writes.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from tercet.net.common.user_files import UnusableFile, read_text

from .format import (
    Comparison,
    History,
    Kv,
    Operation,
    Request,
    Response,
    Txn,
    View,
    Watch,
    WatchBatch,
    WatchEvent,
)

T = TypeVar("T")

_HASHED_BYTES: Final = 20  # a report has only the 32-bit FNV-1a hash of a value of at least this length
_FNV_OFFSET_BASIS: Final = 0x811C9DC5
_FNV_PRIME: Final = 0x01000193
_SUPPORTED: Final = "the supported reports are those of etcd 3.6 and 3.7"
_NOT_SPACE: Final = re.compile(r"\S")


class _Json(msgspec.Struct, frozen=True, rename="pascal", forbid_unknown_fields=True):
    """A Go struct. An unknown field may change the meaning of the others, so it is an error."""


class _Value(_Json, frozen=True):
    value: str = ""
    hash: int = 0

    def text(self) -> str:
        """Return the value or its hash. The requests of a transaction have long values unhashed."""
        data = self.value.encode()
        hashed = self.hash
        if len(data) >= _HASHED_BYTES:
            hashed = _FNV_OFFSET_BASIS
            for byte in data:
                hashed = (hashed ^ byte) * _FNV_PRIME % 2**32
        return f"(value with hash {hashed:08x})" if hashed else self.value


class _KeyValue(_Json, frozen=True):
    key: str = ""
    value: _Value = _Value()
    mod_revision: int = 0
    version: int = 0  # reports from before etcd 3.6 have none


class _Range(_Json, frozen=True):
    start: str
    end: str
    limit: int = 0
    keys_only: bool = False
    revision: int = 0


class _Write(_Json, frozen=True):
    key: str
    value: _Value = _Value()
    lease: int = msgspec.field(name="LeaseID", default=0)


class _Step(_Json, frozen=True):
    type: Literal["range-operation", "put-operation", "delete-operation"]
    range: _Range
    put: _Write
    delete: _Write


class _Condition(_Json, frozen=True):
    key: str
    expected_revision: int
    expected_version: int = 0


class _Txn(_Json, frozen=True):
    conditions: list[_Condition] | None
    operations_on_success: list[_Step] | None
    operations_on_failure: list[_Step] | None


class _Argument(_Json, frozen=True):
    lease: int = msgspec.field(name="LeaseID", default=0)
    revision: int = 0


class _Input(_Json, frozen=True):
    type: Literal["range", "txn", "leaseGrant", "leaseRevoke", "defragment", "compact"]
    range: _Range | None = None
    txn: _Txn | None = None
    lease_grant: _Argument | None = None
    lease_revoke: _Argument | None = None
    defragment: _Argument | None = None
    compact: _Argument | None = None


class _Result(_Json, frozen=True):
    kvs: list[_KeyValue] | None = msgspec.field(name="KVs")
    count: int
    deleted: int = 0


class _TxnResult(_Json, frozen=True):
    failure: bool
    results: list[_Result] | None


class _Output(_Json, frozen=True):
    revision: int
    error: str
    client_error: Literal[
        "", "mvcc: required revision has been compacted", "mvcc: required revision is a future revision"
    ] = ""
    range: _Result | None = None
    txn: _TxnResult | None = None
    lease_grant: _Argument | None = None
    lease_revoke: _Argument | None = None
    defragment: _Argument | None = None
    compact: _Argument | None = None
    member: str = msgspec.field(name="member-id", default="")
    persisted: bool = False  # set only by etcd's validator
    persisted_revision: Literal[0] = 0


class _Call(_Json, frozen=True):
    client_id: int
    input: _Input
    call: int
    output: _Output
    returned: int = msgspec.field(name="Return")
    metadata: Any = None  # a copy of the output


class _Event(_Json, frozen=True):
    type: Literal["put-operation", "delete-operation"]
    key: str
    revision: int
    value: _Value = _Value()
    is_create: bool = False
    prev_value: _KeyValue | None = None


class _WatchResponse(_Json, frozen=True):
    time: int
    events: list[_Event] | None = None
    is_progress_notify: bool = False
    revision: int = 0
    error: str = ""


class _WatchRequest(_Json, frozen=True):
    key: str
    revision: int
    with_prefix: bool
    with_progress_notify: bool
    with_prev_kv: bool = msgspec.field(name="WithPrevKV")


class _Watch(_Json, frozen=True):
    request: _WatchRequest
    responses: list[_WatchResponse] = []


def is_report(directory: Path) -> bool:
    """Return whether the directory is a robustness report."""
    return any(directory.glob("client-*/operations.json"))


def read_report(directory: Path) -> tuple[History, int | None]:
    """Return the history of a report, and the first revision whose changes it does not show, or None.

    After such a revision, the derived fields may be wrong, so a contradiction proves nothing.

    Raises:
        ValueError: A file is malformed, or has a field or a request that this reader does not know, or
            the report is older than etcd 3.6.
        OSError: A file cannot be read.
    """
    calls, watches, watch_clients = _read_clients(directory)
    _require_versions(calls, watches)
    converter = _Converter(calls, watches)
    operations = tuple(operation for call in calls for operation in converter.operations(call))
    history = History(operations, tuple(map(converter.watch, watch_clients, watches)))
    return history, converter.first_unobserved_revision


def _read_clients(directory: Path) -> tuple[list[_Call], list[_Watch], list[int]]:
    """Return the calls and the watches of all clients, and the number of each watch's client."""
    calls = list[_Call]()
    watches = list[_Watch]()
    watch_clients = list[int]()
    for path in sorted(path for client in directory.glob("client-*") for path in client.iterdir()):
        if path.name == "operations.json":
            calls += _read(path, _Call)
        elif path.name == "watch.json":
            for watch in _read(path, _Watch):
                watches.append(watch)
                watch_clients.append(int(path.parent.name.removeprefix("client-")))
        elif not path.name.startswith("."):
            raise ValueError(f"{path.parent.name}/{path.name} is not part of a robustness report")
    return calls, watches, watch_clients


def _read(path: Path, kind: type[T]) -> Iterator[T]:
    """Yield the values of a file of concatenated JSON values."""
    try:
        text = read_text(path)
    except UnusableFile as error:
        raise ValueError(f"{path.parent.name}/{path.name}: {error}") from None
    decoder = json.JSONDecoder()
    end = 0
    while (first_character := _NOT_SPACE.search(text, end)) is not None:
        start = first_character.start()
        try:
            value, end = decoder.raw_decode(text, start)
            yield msgspec.convert(value, kind)
        except (ValueError, msgspec.ValidationError, RecursionError) as error:
            line = text.count("\n", 0, start) + 1
            location = f"{path.parent.name}/{path.name}, value in line {line}"
            raise ValueError(f"{location}: {error}; {_SUPPORTED}") from None


def _watch_events(watches: list[_Watch]) -> Iterator[_Event]:
    for watch in watches:
        for response in watch.responses:
            yield from response.events or ()


def _require_versions(calls: list[_Call], watches: list[_Watch]) -> None:
    """Raise ``ValueError`` if the report has keys without versions, which the checkers would call wrong."""
    if any(call.output.member for call in calls):
        return  # etcd 3.7 names the member. It omits a version only if the server has returned 0.
    results: list[_Result] = []
    for call in calls:
        if call.output.range:
            results.append(call.output.range)
        if call.output.txn:
            results += call.output.txn.results or ()
    kvs = [kv for result in results for kv in result.kvs or ()]
    kvs += [event.prev_value for event in _watch_events(watches) if event.prev_value]
    if kvs and not any(kv.version for kv in kvs):
        raise ValueError(f"its keys have no Version; {_SUPPORTED}")


def _incomplete(call: _Call) -> ValueError:
    return ValueError(f"the {call.input.type} of client {call.client_id} at {call.call} ns is incomplete")


def _required_field(value: T | None, call: _Call) -> T:
    """Return a field that the type of the call requires. Raise ``ValueError`` if it is missing."""
    if value is None:
        raise _incomplete(call)
    return value


def _executed(call: _Call) -> list[tuple[_Step, _Result]]:
    """Return the steps that a completed transaction executed, with their results."""
    txn = _required_field(call.input.txn, call)
    result = _required_field(call.output.txn, call)
    steps = (txn.operations_on_failure if result.failure else txn.operations_on_success) or []
    results = result.results or []
    if len(steps) != len(results):
        raise _incomplete(call)
    return list(zip(steps, results, strict=True))


def _prefix_end(prefix: str) -> str:
    """Return the ``range_end`` that selects all keys with a prefix."""
    if not prefix:
        return "\0"
    return prefix[:-1] + chr(ord(prefix[-1]) + 1)


def _get(get: _Range) -> Request:
    view = View(limit=get.limit, keys_only=get.keys_only) if get.limit or get.keys_only else None
    return Request("get", get.start, range_end=get.end, view=view, at=max(0, get.revision))


def _request(step: _Step) -> Request:
    if step.type == "put-operation":
        return Request("put", step.put.key, step.put.value.text(), lease=step.put.lease)
    return Request("delete", step.delete.key) if step.type == "delete-operation" else _get(step.range)


def _comparison(condition: _Condition) -> Comparison:
    if condition.expected_version:
        return Comparison(condition.key, "version", "=", condition.expected_version)
    return Comparison(condition.key, "mod", "=", condition.expected_revision)


def _txn(txn: _Txn) -> Txn:
    return Txn(
        compare=tuple(map(_comparison, txn.conditions or ())),
        then=tuple(map(_request, txn.operations_on_success or ())),
        otherwise=tuple(map(_request, txn.operations_on_failure or ())),
    )


def _changes(calls: list[_Call], watches: list[_Watch]) -> dict[int, dict[str, bool]]:
    """Return the keys that each known revision changed: True for a put, False for a deletion."""
    written: dict[int, dict[str, bool]] = {}
    for call in calls:
        if call.input.type != "txn" or call.output.error:
            continue
        for step, result in _executed(call):
            if step.type == "put-operation" or result.deleted:
                request = _request(step)
                written.setdefault(call.output.revision, {})[request.key] = request.f == "put"
    watched: dict[int, dict[str, bool]] = {}
    for event in _watch_events(watches):
        watched.setdefault(event.revision, {})[event.key] = event.type == "put-operation"
    return watched | written  # for a revision that both have, the response takes precedence


class _Derived(NamedTuple):
    """The fields of a key that a report omits. They are 0 if the write is not known."""

    create_revision: int = 0
    version: int = 0


def _derive_fields(changes: dict[int, dict[str, bool]]) -> dict[tuple[str, int], _Derived]:
    """Replay the result of ``_changes``, and return the fields after each put, by key and mod revision."""
    derived = {}
    store: dict[str, _Derived] = {}
    for revision in sorted(changes):
        for key, is_put in changes[revision].items():
            if is_put:
                old = store.get(key, _Derived(create_revision=revision, version=0))
                store[key] = _Derived(old.create_revision, old.version + 1)
                derived[key, revision] = store[key]
            else:
                store.pop(key, None)
    return derived


def _leases_by_put(calls: list[_Call]) -> dict[tuple[str, str], int]:
    """Return the lease of every requested put that has one, by key and value."""
    txns = (_txn(call.input.txn) for call in calls if call.input.txn)
    steps = (step for txn in txns for step in (*txn.then, *txn.otherwise))
    return {(step.key, step.value): step.lease for step in steps if step.lease}


def _revoke_operations(call: _Call, template: Operation) -> Iterator[Operation]:
    """Yield a lease's revocation and, if it succeeded, a transaction that checks its effect.

    The checker does not use the revision of a revoke. The transaction asserts that no key has the lease at
    that revision.
    """
    lease = _required_field(call.input.lease_revoke, call).lease
    yield replace(template, f="revoke", lease=lease)
    if not call.output.error:
        no_key_has_lease = Txn((Comparison("", "lease", "!=", lease, range_end="\0"),))
        response = Response(call.output.revision, succeeded=True)
        yield replace(template, f="txn", value=no_key_has_lease, result=response)


def _compact_operations(call: _Call, template: Operation) -> Iterator[Operation]:
    """Yield a compaction, unless its revision is not positive. A client error makes it a definite failure."""
    revision = _required_field(call.input.compact, call).revision
    if revision <= 0:
        return
    if call.output.client_error:
        template = replace(template, outcome="fail", error=f"etcdserver: {call.output.client_error}")
    result = Response(revision) if template.outcome == "ok" else None
    yield replace(template, f="compact", at=revision, result=result)


class _Converter:
    """Converts calls and watches, and fills in the fields that a report omits."""

    def __init__(self, calls: list[_Call], watches: list[_Watch]) -> None:
        """Derive each key's create revision, version and lease, and find the first revision without changes.

        Raises ``ValueError`` if the report has more revisions than requests.
        """
        changes = _changes(calls, watches)
        last_revision = max([1, *changes, *(call.output.revision for call in calls)])
        # An empty store has revision 1, and each request creates at most one more.
        if last_revision > len(calls) + 1:
            raise ValueError(
                f"{len(calls)} requests cannot reach revision {last_revision}: the report is incomplete"
            )
        self.first_unobserved_revision = next(
            (revision for revision in range(2, last_revision + 1) if revision not in changes), None
        )
        self._derived = _derive_fields(changes)
        self._leases = _leases_by_put(calls)

    def operations(self, call: _Call) -> Iterator[Operation]:
        """Yield the operations of a call. Grants and defragmentations do not affect keys."""
        request = call.input
        output = call.output
        if output.persisted or (output.client_error and request.type != "compact"):
            raise ValueError(f"the {request.type} of client {call.client_id} has an unsupported outcome")
        # The fields that all operations of the call share. After an error, the outcome stays indeterminate.
        template = Operation(call.client_id, "", call.call, member=output.member, error=output.error)
        if not output.error:
            template = replace(template, returned=call.returned, outcome="ok")
        if request.type in ("range", "txn"):
            yield self._key_value(call, template)
        elif request.type == "leaseRevoke":
            yield from _revoke_operations(call, template)
        elif request.type == "compact":
            yield from _compact_operations(call, template)

    def _key_value(self, call: _Call, template: Operation) -> Operation:
        """Convert a range or a transaction. A report stores a put or a delete as a transaction."""
        output = call.output
        response = None
        if call.input.type == "range":
            request = _get(_required_field(call.input.range, call))
            if not output.error:
                response = self._response(request, _required_field(output.range, call))
        else:
            txn = _txn(_required_field(call.input.txn, call))
            request = Request("txn", txn=txn)
            if not output.error:
                parts = tuple(self._response(_request(step), result) for step, result in _executed(call))
                response = Response(succeeded=not _required_field(output.txn, call).failure, responses=parts)
            is_single_request = len(txn.then) == 1 and not txn.compare
            if is_single_request and (response is None or response.succeeded):
                request = txn.then[0]
                response = None if response is None else response.responses[0]
        return replace(
            template,
            f=request.f,
            key=request.key,
            value=request.value if request.f == "put" else request.txn,
            range_end=request.range_end,
            view=request.view,
            at=request.at,
            lease=request.lease,
            result=None if response is None else replace(response, revision=output.revision),
        )

    def _response(self, request: Request, result: _Result) -> Response:
        kvs = tuple(self._kv(kv.key, kv) for kv in result.kvs or ())
        if request.f == "get":
            more = request.view is not None and 0 < request.view.limit < result.count
            return Response(kvs=kvs, count=result.count, more=more)
        return Response(kvs=kvs, count=result.deleted if request.f == "delete" else -1)

    def _kv(self, key: str, kv: _KeyValue) -> Kv:
        value = kv.value.text()
        created = self._derived.get((key, kv.mod_revision), _Derived()).create_revision
        return Kv(key, value, created, kv.mod_revision, kv.version, self._leases.get((key, value), 0))

    def watch(self, client: int, watch: _Watch) -> Watch:
        """Convert a watch. One without a start revision is taken to start at its first response."""
        request = watch.request
        batches = tuple(
            WatchBatch(response.time, response.revision, tuple(map(self._event, response.events or ())))
            for response in watch.responses
            if response.events or response.is_progress_notify
        )
        first = batches[0] if batches else WatchBatch(time=0, revision=0)
        prefix_end = _prefix_end(request.key)
        created_revision = first.events[0].kv.mod_revision - 1 if first.events else first.revision
        return Watch(
            client,
            request.key,
            first.time,
            range_end=prefix_end if request.with_prefix else "",
            start_revision=max(0, request.revision),
            prev_kv=request.with_prev_kv,
            batches=batches,
            created_revision=created_revision,
        )

    def _event(self, event: _Event) -> WatchEvent:
        """Convert a watch event, with the derived create revision and version."""
        key = event.key
        revision = event.revision
        previous = None if event.prev_value is None else self._kv(key, event.prev_value)
        if event.type == "delete-operation":
            return WatchEvent("delete", Kv(key, event.value.text(), 0, revision, 0), previous)
        created, version = self._derived.get((key, revision), _Derived())
        if event.is_create != (created == revision):
            # The event contradicts the derived state. Keep what it reports, so that the checker sees it.
            created = revision if event.is_create else 0
        kv = self._kv(key, _KeyValue(key, event.value, revision, version))
        return WatchEvent("put", replace(kv, create_revision=created), previous)
