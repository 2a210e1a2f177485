"""Find the key of a serialized request, and the prefixes of a key.

The request is scanned in protobuf's wire format, not parsed: it may be megabytes long or malformed. Only the
fields that are listed here are read, so no value, password or argument can reach a report.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from itertools import islice
from random import Random
from typing import Final

from tercet.core.wire.varint import decode_varint

#: Longer keys are truncated.
KEY_BYTES_MAX: Final = 128
#: The slashes in the longest prefix, apart from a leading one.
_DEPTH_MAX: Final = 6
#: Fields that are scanned in one request. A transaction with 128 entries in each list has 384.
_FIELDS_MAX: Final = 400
_NESTING_MAX: Final = 4

_TXN: Final = "/etcdserverpb.KV/Txn"
_MACHINES: Final = "/tercetpb.Machines/"
_CALL_MANY: Final = _MACHINES + "CallMany"
#: By method, the field numbers that lead to the key or to the name of the lock, election or state machine.
_KEY_FIELDS: Final[Mapping[str, tuple[int, ...]]] = {
    "/etcdserverpb.KV/Range": (1,),
    "/etcdserverpb.KV/RangeStream": (1,),
    "/etcdserverpb.KV/Put": (1,),
    "/etcdserverpb.KV/DeleteRange": (1,),
    "/etcdserverpb.Watch/Watch": (1, 1),
    "/v3lockpb.Lock/Lock": (1,),
    "/v3lockpb.Lock/Unlock": (1,),
    "/v3electionpb.Election/Campaign": (1,),
    "/v3electionpb.Election/Leader": (1,),
    "/v3electionpb.Election/Observe": (1,),
    "/v3electionpb.Election/Proclaim": (1, 1),
    "/v3electionpb.Election/Resign": (1, 1),
    _MACHINES + "Attempts": (1,),
    _MACHINES + "Call": (1,),
    _CALL_MANY: (1,),  # in its first group
    _MACHINES + "Events": (1,),
    _MACHINES + "Export": (1,),
    _MACHINES + "TableKeys": (1,),
}
_CALLS: Final = 2  # of a CallManyRequest
_CALLS_WITH_OPTIONS: Final = 3
_QUERIES: Final = 4
_COMPARE: Final = 1  # of a TxnRequest; its other fields are operations
_COMPARE_KEY: Final = 3
_NESTED_TXN: Final = 4  # of a RequestOp; its other fields are requests with a key
_REQUEST_KEY: Final = 1

# Protobuf's wire types.
_VARINT: Final = 0
_BYTES: Final = 2

_FIRST_WORD: Final = re.compile(rb"/?[^0-9:._-]+[:._-]?")
_EMPTY: Final = memoryview(b"")


def key_of(path: str, request: bytes, rng: Random) -> bytes:
    """Return the request's key, truncated; b"" if it has none or is malformed.

    For a transaction, return the key of a random comparison or operation, chosen in proportion to its size.
    For a state machine, return ``machine/NAME/``, as in its permissions.
    """
    field = memoryview(request)
    if path == _TXN:
        return bytes(_key_of_txn(field, rng)[:KEY_BYTES_MAX])
    numbers = _KEY_FIELDS.get(path)
    if numbers is None:
        return b""
    if path == _CALL_MANY:
        field = (
            _first_field(field, _CALLS)
            or _first_field(field, _CALLS_WITH_OPTIONS)
            or _first_field(field, _QUERIES)
        )
    for number in numbers:
        field = _first_field(field, number)
    key = bytes(field[:KEY_BYTES_MAX])
    if key and path.startswith(_MACHINES):
        return (b"machine/%b/" % key)[:KEY_BYTES_MAX]
    return key


def longest_prefix(key: bytes) -> bytes:
    """Return the key up to its last slash. Without one, return its first word: ``user:`` for ``user:17``."""
    end = key.rfind(b"/", 1)
    if end >= 0:
        return key[: end + 1]
    word = _FIRST_WORD.match(key)
    return word[0] if word else key


def prefixes_of(prefix: bytes) -> list[bytes]:
    """Return the prefixes under which a result of ``longest_prefix`` counts, shortest first.

    For ``app/jobs/``, these are ``app/`` and ``app/jobs/``. A prefix without a slash has only itself.
    """
    prefixes: list[bytes] = []
    end = prefix.find(b"/", 1)
    while end >= 0 and len(prefixes) < _DEPTH_MAX:
        prefixes.append(prefix[: end + 1])
        end = prefix.find(b"/", end + 1)
    if prefix and not prefixes:
        prefixes.append(prefix)
    return prefixes


def _key_of_txn(txn: memoryview, rng: Random) -> memoryview:
    """Return the key of the comparison or operation that covers a random byte of a transaction."""
    for _ in range(_NESTING_MAX):
        random_offset = int(rng.random() * len(txn))
        list_number, entry = _field_at(txn, random_offset)
        if list_number == _COMPARE:
            return _first_field(entry, _COMPARE_KEY)
        # The entry is a ``RequestOp``, whose only field is the request.
        request_kind, request = _field_at(entry, 0)
        if request_kind != _NESTED_TXN:
            return _first_field(request, _REQUEST_KEY)
        txn = request
    return _EMPTY


def _first_field(message: memoryview, wanted: int) -> memoryview:
    """Return the contents of the first field with this number, or nothing."""
    for number, start, end in islice(_fields(message), _FIELDS_MAX):
        if number == wanted:
            return message[start:end]
    return _EMPTY


def _field_at(message: memoryview, offset: int) -> tuple[int, memoryview]:
    """Return the number and the contents of the field that covers a byte, or 0 and nothing."""
    for number, start, end in islice(_fields(message), _FIELDS_MAX):
        if offset < end:
            return number, message[start:end]
    return 0, _EMPTY


def _fields(message: memoryview) -> Iterator[tuple[int, int, int]]:
    """Yield each field's number and the offsets of its contents, up to the first malformed field.

    An integer cannot be a key, so its contents are reported as empty.
    """
    position = 0
    try:
        while position < len(message):
            tag, position = decode_varint(message, position)
            length, start = decode_varint(message, position)
            wire_type = tag & 7
            if wire_type == _VARINT:  # its value was just read as ``length``
                length = 0
            elif wire_type != _BYTES or start + length > len(message):
                return
            position = start + length
            yield tag >> 3, start, position
    except ValueError:
        return
