"""Turn the keys that a person has typed into row keys. This needs a table's stored shape, not its class."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, TypeAlias, get_args, get_origin

import msgspec

from tercet.core.rpc_errors import RpcRejected, Status

from ...values.shape import Shape
from ..rows.table_keys import KeyCodec, key_type_of, text_prefix_range

#: The start and the stop of a scan.
KeyRange: TypeAlias = tuple[bytes, bytes | None]
ALL_KEYS: Final[KeyRange] = (b"", None)

_CHARACTERS_MAX: Final = 2000  # enough for the JSON of any key


def row_key_of(shape: Shape, field: str, text: str) -> bytes:
    """Return the row key for a whole key as JSON. Raises ``RpcRejected`` if no key has this form."""
    with _rejecting(f"{text[:100]!r} is no key of {field}"):
        return _encode_whole_key(shape, field, text[:_CHARACTERS_MAX])


def prefix_range(shape: Shape, field: str, prefix: str) -> KeyRange:
    """Return the range for ``InspectRequest.prefix``. Raises ``RpcRejected`` if it fits no key."""
    with _rejecting('a prefix is a whole key, or the first parts of a tuple key, such as ["ann"]'):
        return _range_of_parts(shape, field, prefix[:_CHARACTERS_MAX])


def search_range(shape: Shape, field: str, search: str) -> KeyRange:
    """Return the range for ``InspectRequest.search``. Raises ``RpcRejected`` if it fits no key."""
    search = search[:_CHARACTERS_MAX]
    with _rejecting(f"{search[:100]!r} is no key of {field}, and no first part of one"):
        kind = key_type_of(shape)
        is_tuple = get_origin(kind) is tuple
        if is_tuple and search.startswith("["):
            return _range_of_parts(shape, field, search)
        first_kind = get_args(kind)[0] if is_tuple and get_args(kind) else kind
        if first_kind is str and not _is_json_string(search):
            return text_prefix_range(search, is_in_tuple=is_tuple)
        if is_tuple:
            return KeyCodec(kind, field).prefix_range((_parse_part(search.strip(), first_kind),))
        return _range_of_parts(shape, field, search.strip())


@contextmanager
def _rejecting(rule: str) -> Iterator[None]:
    """Turn the errors of parsing and encoding a key into ``RpcRejected``."""
    try:
        yield
    except (msgspec.DecodeError, TypeError, ValueError, RecursionError) as problem:
        raise RpcRejected(Status.INVALID_ARGUMENT, f"{rule}: {problem}") from None


def _encode_whole_key(shape: Shape, field: str, text: str) -> bytes:
    kind = key_type_of(shape)
    if get_origin(kind) is tuple:
        key = msgspec.convert(msgspec.json.decode(text, type=list), kind, strict=False)
    else:
        key = _parse_part(text, kind)
    return KeyCodec(kind, field).encode_for_insert(key)


def _range_of_parts(shape: Shape, field: str, text: str) -> KeyRange:
    """Return the range of a whole key, or of the first parts of a tuple key."""
    if get_origin(key_type_of(shape)) is not tuple:
        row_key = _encode_whole_key(shape, field, text)
        return row_key, row_key + b"\0"
    parts = msgspec.json.decode(text, type=list)
    kind = key_type_of(shape, len(parts))
    return KeyCodec(kind, field).prefix_range(msgspec.convert(parts, kind, strict=False))


def _parse_part(text: str, kind: Any) -> Any:
    """Parse a key that is not a tuple. The quotes of a JSON string are optional, as a shell removes them."""
    if text.startswith('"'):
        text = msgspec.json.decode(text, type=str)
    return msgspec.convert(text, kind, strict=False)


def _is_json_string(text: str) -> bool:
    with suppress(msgspec.DecodeError):
        msgspec.json.decode(text, type=str)
        return True
    return False
