"""Decide what the audit log says about each change.

A change is logged when this member applies an entry that it has proposed. That holds whichever code has
proposed the entry, and whether or not a client still waits. The record of the request only adds the user and
the address. A request is logged at its end instead if no such entry was applied: it was rejected, it has
timed out, or another member proposes its entry, as for the commands of state machines.

Anyone can send requests that are rejected. Each gets one short line, within a budget (``audit_queue``).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec

from tercet.core.command import ApplyResult, Command
from tercet.core.mvcc.compare import Branch
from tercet.core.raft.types import Entry
from tercet.core.rpc_errors import RpcError, RpcRejected
from tercet.core.v2.values import Expiry
from tercet.core.wire.proto import machines_pb2
from tercet.net.client.rpc.errors import rpc_error
from tercet.net.config.member_config import MemberConfig
from tercet.net.replica.replica import Replica
from tercet.net.telemetry.request_record import RequestRecord
from tercet.net.world import World

from .audit_queue import AuditQueue, Line
from .summary import (
    AUTHENTICATE,
    MACHINES,
    NAME_CHARACTERS_MAX,
    UNAUDITED_COMMANDS,
    Key,
    LoggedCommand,
    Summary,
    changed_keys,
    read_command,
    result_of,
    shortened,
    summarize,
    summarize_batch,
    summarize_command,
)

#: No line is longer. It follows from ``_KEYS_BYTES`` and the limits in ``summary``.
LINE_BYTES_MAX: Final = 96 << 10
#: Keys that would exceed this size continue on another line. A single key may be about twice as large.
_KEYS_BYTES: Final = 32 << 10
#: The number of proposals whose clients are remembered after their requests have ended without a result.
_LATE_MAX: Final = 50_000
#: The line of a rejected request keeps this much JSON of its keys, and as much of its details.
_REJECTED_FIELD_BYTES: Final = 512
#: If its first key alone has more, it keeps this many characters of it.
_REJECTED_KEY_CHARACTERS: Final = 40

_PUT: Final = "/etcdserverpb.KV/Put"
_TXN: Final = "/etcdserverpb.KV/Txn"
_CALL: Final = MACHINES + "Call"
_CALL_MANY: Final = MACHINES + "CallMany"


class AuditLog:
    """The audit log of one member, and the ``ProposalObserver`` of its replica."""

    def __init__(
        self, world: World, replica: Replica, config: MemberConfig, user_of: Callable[[RequestRecord], str]
    ) -> None:
        """Start observing the replica's proposals. Lines reach the file while ``queue.writing`` is entered.

        Args:
            user_of: Returns the user of a record.
        """
        self.queue = AuditQueue(world, config.audit_log)
        self._replica = replica
        self._user_of = user_of
        self._query_methods = {
            (definition.name, method.name)
            for definition in config.machines
            for method in definition.methods.values()
            if method.is_query
        }
        # By the sequence number of a proposal: its request while that waits, and then its user and address.
        self._open_requests: dict[int, RequestRecord] = {}
        self._clients_of_ended_requests: OrderedDict[int, tuple[str, str]] = OrderedDict()
        replica.observe_proposals(self)

    def on_proposed(self, sequence: int, origin: object) -> None:
        """Remember which request has caused the proposal with this sequence number."""
        if isinstance(origin, RequestRecord):
            origin.sequence = sequence
            origin.is_audited = False
            self._open_requests[sequence] = origin

    def on_applied(self, entry: Entry, result: ApplyResult) -> None:
        """Log an applied entry that this member has proposed, with its client if that is still known."""
        record = self._open_requests.pop(result.sequence, None)
        if record is not None and self._try_add_plain_put(record, result):
            return
        user, address = self._client_of(record, result.sequence)
        command = read_command(entry)
        if command is None or command.kind in UNAUDITED_COMMANDS:
            return
        if record is not None:
            record.is_audited = True
        if command.kind == Command.V2_EXPIRE and result.error is None:
            command = self._without_refreshed_keys(command)
        user = user or shortened(command.user)
        line = self._new_line(user, address, result.revision, result_of("", result.error))
        line.replayed = (
            result.sequence < self._replica.requests.first_sequence
        )  # proposed before the last restart
        # The size is an estimate: until they are encoded, the lines keep both the command and its result.
        held_bytes = 2 * len(entry.data)
        lines = _entry_lines(line, command, result)
        if result.error is None:
            self.queue.add_lazily(lines, held_bytes)
        else:
            self.queue.add_rejected(_as_short_line(lines), held_bytes, is_anonymous=not user)

    def _client_of(self, record: RequestRecord | None, sequence: int) -> tuple[str, str]:
        """Return the user and the address behind an applied proposal; both are "" if they are unknown.

        ``record`` is None if the request has ended already, or if no request has caused the proposal.
        """
        if record is None:
            return self._clients_of_ended_requests.pop(sequence, ("", ""))
        return self._user_of(record), record.remote

    def _try_add_plain_put(self, record: RequestRecord, result: ApplyResult) -> bool:
        """Log a successful put of a short ASCII key without a lease. Return False for any other request.

        Nearly all lines are those of such puts. Building them here saves parsing the request again.
        """
        if record.path != _PUT or not result.events:
            return False
        written = result.events[0].record
        key = written.key
        user = record.user or record.client_common_name  # a put with a token has been identified
        if len(key) + len(user) > NAME_CHARACTERS_MAX or not key.isascii() or written.lease:
            return False
        keys = [Key(key.decode(), "put")]
        self.queue.add(Line(self.queue.timestamp(), user, record.remote, "Put", keys, result.revision, "OK"))
        record.is_audited = True
        return True

    def _new_line(self, user: str, address: str, revision: int, result: str) -> Line:
        """Return a line with the current time. ``_complete_and_split`` adds the operation and the keys."""
        return Line(
            self.queue.timestamp(), user, address, operation="", keys=[], revision=revision, result=result
        )

    def _without_refreshed_keys(self, command: LoggedCommand) -> LoggedCommand:
        """Remove from an applied v2 expiry the keys that it has kept, because their TTL had changed."""
        expiry = msgspec.msgpack.decode(command.payload, type=Expiry)
        tree = self._replica.machine.v2.tree
        removed = tuple((path, expiration) for path, expiration in expiry.nodes if path not in tree.nodes)
        return command._replace(payload=msgspec.msgpack.encode(Expiry(expiry.now, removed)))

    def add_request(self, record: RequestRecord, error: RpcError | None, response: Sequence[bytes]) -> None:
        """Log a request whose outcome no applied entry has shown, unless it only reads."""
        path = record.path
        # A transaction that succeeds without an entry has no writes. A login is logged only if it fails.
        if error is None and path in (_TXN, AUTHENTICATE):
            return
        user = self._user_of(record)
        if self._open_requests.pop(record.sequence, None) is not None:  # its entry may yet be applied
            self._remember_client(record, user)
        revision = self._replica.machine.revision
        line = self._new_line(user, record.remote, revision, result_of(path, error))
        lines = self._request_lines(line, path, record.message, response)
        held_bytes = len(record.message) + sum(map(len, response))
        is_anonymous = not user or path == AUTHENTICATE  # a failed login can claim any name
        is_rejected = error is not None and isinstance(rpc_error(error.code, error.message), RpcRejected)
        # A client without credentials must not get long lines by letting its requests time out.
        if is_rejected or (is_anonymous and self._replica.machine.auth.enabled):
            self.queue.add_rejected(_as_short_line(lines), held_bytes, is_anonymous=is_anonymous)
        else:
            self.queue.add_lazily(lines, held_bytes)

    def _remember_client(self, record: RequestRecord, user: str) -> None:
        """Keep the client of an ended request for ``on_applied``. Beyond ``_LATE_MAX``, forget the oldest."""
        self._clients_of_ended_requests[record.sequence] = (user, record.remote)
        if len(self._clients_of_ended_requests) > _LATE_MAX:
            self._clients_of_ended_requests.popitem(last=False)

    def _request_lines(
        self, line: Line, path: str, message: bytes, response: Sequence[bytes]
    ) -> Iterator[Line]:
        """Complete ``line`` from a request and yield its parts; nothing if the request only reads."""
        if path == _CALL_MANY:
            yield from _batch_lines(line, message, response)
            return
        summary = summarize(path, message)
        details = summary.details
        is_query = path == _CALL and (details.get("machine"), details.get("method")) in self._query_methods
        if is_query or not summary.is_change:
            return
        if path == AUTHENTICATE:
            line.user = details.pop("name", line.user)
        if response and path == _CALL:
            has_failed = machines_pb2.CallResponse.FromString(b"".join(response)).HasField("failure")
            line.result = _result_of_commands(failed=int(has_failed), total=1)
        yield from _complete_and_split(line, summary, [key for key in summary.keys if key.is_write])


def _as_short_line(parts: Iterator[Line]) -> Iterator[Line]:
    """Yield the beginning of a request's first line, if it has one, and mark any omission."""
    line = next(parts, None)
    if line is None:
        return
    keys = line.keys
    while len(msgspec.json.encode(keys)) > _REJECTED_FIELD_BYTES:
        keys = keys[: len(keys) // 2]
    if len(keys) < len(line.keys) or next(parts, None) is not None:
        line.truncated = True
    if line.keys and not keys:
        first = line.keys[0]
        range_end = first.range_end and shortened(first.range_end, _REJECTED_KEY_CHARACTERS)
        keys = [Key(shortened(first.key, _REJECTED_KEY_CHARACTERS), first.action, range_end)]
    line.keys = keys
    if len(msgspec.json.encode(line.details)) > _REJECTED_FIELD_BYTES:
        line.details = None
        line.truncated = True
    yield line


def _batch_lines(line: Line, message: bytes, response: Sequence[bytes]) -> Iterator[Line]:
    """Yield a line for each group of a ``CallManyRequest``. ``response`` is empty after an error."""
    outcomes = machines_pb2.CallManyResponse.FromString(b"".join(response)).groups
    for position, summary in enumerate(summarize_batch(message)):
        if outcomes:
            line.result = _result_of_commands(
                len(outcomes[position].failures), len(outcomes[position].results)
            )
        yield from _complete_and_split(line, summary, keys=[])


def _result_of_commands(failed: int, total: int) -> str:
    """Return the result of a call whose status is OK, and whose response may yet contain failures."""
    return f"{failed} of {total} commands failed" if failed else "OK"


def _entry_lines(line: Line, command: LoggedCommand, result: ApplyResult) -> Iterator[Line]:
    """Yield the lines of an applied entry, which list the writes that it has executed.

    If the result shows none, for example because the entry has failed, they list the requested writes.
    """
    references = result.references
    if references is not None and isinstance(references.operation, Branch):
        # The result has the executed operations, so the transaction need not be parsed again.
        summary = Summary("Txn", [], {"succeeded": references.operation.succeeded})
    else:
        summary = summarize_command(command)
    if references is not None or result.events:
        yield from _complete_and_split(line, summary, changed_keys(result))
    elif summary.is_change:
        yield from _complete_and_split(line, summary, [key for key in summary.keys if key.is_write])


def _complete_and_split(line: Line, summary: Summary, keys: Iterable[Key]) -> Iterator[Line]:
    """Add the operation and the keys to a line, and yield it in parts of about ``_KEYS_BYTES`` each."""
    details: dict[str, Any] | None = summary.details or None
    line = msgspec.structs.replace(
        line, operation=summary.operation, details=details, truncated=summary.is_truncated
    )
    keys_bytes = 0
    for key in keys:
        key_bytes = len(msgspec.json.encode(key)) + 1
        if line.keys and keys_bytes + key_bytes > _KEYS_BYTES:
            yield line
            line = msgspec.structs.replace(line, keys=[], part=line.part + 1)
            keys_bytes = 0
        line.keys.append(key)
        keys_bytes += key_bytes
    yield line
