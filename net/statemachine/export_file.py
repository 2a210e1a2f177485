"""The file of ``tercetctl machine export``: JSON Lines with a header, a line per row, and a checksum.

    {"format":"tercet-machine","format_version":1,"machine":"shop","rows":1,"time_shift":0.0,"schema":{...}}
    {"group":"","key":"total","value":42}
    {"sha256":"..."}

``value`` shows the stored msgpack as JSON (``preview``). Where encoding that JSON would not give the same
bytes, the line also has ``raw``, in base64, which an import prefers. Likewise, ``raw_key`` accompanies a
``key`` that is not a plain string or integer. The checksum covers all bytes before its line.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from hashlib import sha256
from typing import Any, BinaryIO, Final, Literal, TypeVar

import msgspec
from msgspec import UNSET, UnsetType, json, msgpack

from tercet.core.errors import Rejected
from tercet.core.wire.proto import machines_pb2 as rpc

from .conversion import split_stamp, stamp_prefix
from .layout import EVENTS, event_key
from .preview import complete_json
from .table_keys import KeyCodec, decode_key

__all__ = ["DamagedExport", "ExportReader", "ExportWriter"]

_LINE_BYTES_MAX: Final = 256 << 20
_TRAILER: Final = re.compile(rb'\{"sha256": ?"([0-9a-f]{64})"\}\n')
_TABLE_KEYS: Final = {kind: KeyCodec(kind, "a table") for kind in (str, int)}
_UNENCODABLE: Final = (msgspec.MsgspecError, ValueError, TypeError, OverflowError, RecursionError)

_Line = TypeVar("_Line")


class DamagedExport(Rejected):
    """A file is not a complete and unchanged export."""


class _Value(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True, gc=False):
    value: msgspec.Raw
    raw: bytes | UnsetType = UNSET
    stamp: int = 0  # see ``conversion``

    def stored(self) -> bytes:
        data = msgpack.encode(json.decode(self.value)) if self.raw is UNSET else self.raw
        return stamp_prefix(self.stamp) + data


class _Row(_Value):
    group: str
    key: Any
    raw_key: bytes | UnsetType = UNSET


class _Header(msgspec.Struct):
    format: Literal["tercet-machine"]
    format_version: Literal[1]
    machine: str
    rows: int
    time_shift: float
    schema: _Value


def _shown(stored: bytes) -> dict[str, Any]:
    """Return the fields of a ``_Value`` that stands for exactly ``stored``."""
    stamp, data = split_stamp(stored)
    if stamp_prefix(stamp) + data != stored:  # a row that is no value can start like a stamp
        stamp, data = 0, stored
    try:
        text = json.encode(msgpack.decode(data))
        if msgpack.encode(json.decode(text)) == data:
            return {"value": msgspec.Raw(text), "stamp": stamp}
    except _UNENCODABLE:
        pass
    return {"value": msgspec.Raw(complete_json(data)), "raw": data, "stamp": stamp}


def _row_line(row: rpc.MachineRow) -> bytes:
    group, stored = row.group, row.key
    if group.startswith("."):
        key = decode_key(stored)
    else:
        key = int.from_bytes(stored) if group == EVENTS else stored.decode(errors="replace")
    raw_key = UNSET if _stored_key(group, key) == stored else stored
    return json.encode(_Row(group, key, raw_key, **_shown(row.value)))


def _stored_key(group: str, key: Any) -> bytes | None:
    """Return the key of the row that a line without ``raw_key`` stands for; None if it needs that field."""
    if group.startswith("."):
        codec = _TABLE_KEYS.get(type(key))
        return codec.find(key) or None if codec else None
    if group == EVENTS:
        return event_key(key) if type(key) is int and 0 <= key < 1 << 64 else None
    return key.encode() if type(key) is str else None


class ExportWriter:
    """Turns the responses of an ``Export`` call into the bytes of a file."""

    def __init__(self, machine: str) -> None:
        self._machine = machine
        self._digest = sha256()
        self.rows = 0
        self.row_count: int | None = None  # that the first response has announced

    def add(self, response: rpc.ExportResponse) -> bytes:
        """Return the lines for the next response."""
        lines = [_row_line(row) for row in response.rows]
        self.rows += len(lines)
        if self.row_count is None:
            self.row_count, schema = response.row_count, _Value(**_shown(response.schema))
            header = _Header("tercet-machine", 1, self._machine, self.row_count, response.time_shift, schema)
            lines.insert(0, json.encode(header))
        data = b"\n".join([*lines, b""])
        self._digest.update(data)
        return data

    def finish(self) -> bytes:
        """Return the last line. Raises ``DamagedExport`` if responses are missing."""
        if self.rows != self.row_count:
            raise DamagedExport(f"the export has ended after {self.rows:,} rows")
        return json.encode({"sha256": self._digest.hexdigest()}) + b"\n"


class ExportReader:
    """Reads a file once, a line at a time. The constructor and ``rows`` raise ``DamagedExport``."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._digest = sha256()
        self._number = 0
        header = self._decode(self._line(), json.Decoder(_Header))
        self.machine, self.row_count, self.time_shift = header.machine, header.rows, header.time_shift
        self.schema = self._stored(header.schema)
        #: Known once ``rows`` has ended.
        self.checksum = ""

    def rows(self) -> Iterator[tuple[str, bytes, bytes]]:
        """Yield the group, key and value of each row. They are verified only when the iteration ends."""
        decoder, count = json.Decoder(_Row), 0
        while not (trailer := _TRAILER.fullmatch(line := self._line())):
            row = self._decode(line, decoder)
            count += 1
            key = _stored_key(row.group, row.key) if row.raw_key is UNSET else row.raw_key
            if key is None:
                raise DamagedExport(f"the key in line {self._number} needs a raw_key")
            yield row.group, key, self._stored(row)
        if trailer[1].decode() != self._digest.hexdigest():
            raise DamagedExport("its checksum does not match: it was damaged or edited")
        if self._file.read(1):
            raise DamagedExport(f"it continues after the checksum in line {self._number}")
        if count != self.row_count:
            raise DamagedExport(f"it has {count:,} rows, but its first line announces {self.row_count:,}")
        self.checksum = trailer[1].decode()

    def _line(self) -> bytes:
        line = self._file.readline(_LINE_BYTES_MAX)
        self._number += 1
        if not line.endswith(b"\n"):
            raise DamagedExport(f"it is truncated in line {self._number}")
        return line

    def _decode(self, line: bytes, decoder: json.Decoder[_Line]) -> _Line:
        self._digest.update(line)
        try:
            return decoder.decode(line)
        except _UNENCODABLE as problem:
            raise DamagedExport(f"line {self._number} is not valid: {problem}") from None

    def _stored(self, value: _Value) -> bytes:
        try:
            return value.stored()
        except _UNENCODABLE as problem:
            raise DamagedExport(f"the value in line {self._number} is not valid: {problem}") from None
