"""The file of ``tercetctl machine export``: JSON Lines with a header, a line per row, and a checksum.

    {"format":"tercet-machine","format_version":1,"machine":"shop","rows":1,"time_shift":0.0,"schema":{...}}
    {"group":"","key":"total","value":42}
    {"sha256":"..."}

``value`` shows the stored msgpack as JSON (``preview``). Where encoding that JSON would not give the same
bytes, the line also has ``raw``, in base64, which an import prefers. Likewise, ``raw_key`` accompanies a
``key`` that is not a plain string or integer. The checksum covers all bytes before its line, as they
were written. Git and editors may change the white space around a line, so the reader restores it first.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from hashlib import sha256
from typing import Any, Final, Literal, TextIO, TypeVar

import msgspec
from msgspec import UNSET, UnsetType, json, msgpack

from tercet.core.errors import Rejected
from tercet.core.wire.proto import machines_pb2 as rpc

from ..evolution.conversion import split_stamp, stamp_prefix
from ..rows.layout import EVENT_GAPS, EVENTS, event_key
from ..rows.table_keys import KeyCodec, decode_key
from .preview import complete_json

EXPORT_FORMAT: Final = 1
_LINE_CHARACTERS_MAX: Final = 256 << 20
_TRAILER: Final = re.compile(rb'\{"sha256": ?"([0-9a-f]{64})"\}\n')
_KEY_CODECS: Final = {kind: KeyCodec(kind, "a table") for kind in (str, int)}
_CODEC_ERRORS: Final = (msgspec.MsgspecError, ValueError, TypeError, OverflowError, RecursionError)

_Line = TypeVar("_Line")


class DamagedExport(Rejected):
    """A file is not a complete and unchanged export."""


class _Value(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True, gc=False):
    """The value of a row as an export shows it."""

    value: msgspec.Raw  # JSON
    raw: bytes | UnsetType = UNSET  # the stored msgpack, if ``value`` does not determine it
    stamp: int = 0  # see ``conversion``

    def to_stored_bytes(self) -> bytes:
        """Return the bytes that a member stores for this value: the prefix for its stamp, then msgpack."""
        if self.raw is UNSET:
            data = msgpack.encode(json.decode(self.value))
        else:  # the export includes the msgpack itself, because the JSON does not determine it
            data = self.raw
        return stamp_prefix(self.stamp) + data


class _Row(_Value):
    """The line for one row."""

    group: str  # without the name of the state machine: "", ".FIELD" for a table, or one like "/events"
    key: Any
    raw_key: bytes | UnsetType = UNSET  # the stored key, if ``key`` does not determine it


class _Header(msgspec.Struct):
    """The first line."""

    format: Literal["tercet-machine"]
    format_version: Literal[1]
    machine: str
    rows: int
    time_shift: float
    schema: _Value


def _value_fields(stored: bytes) -> dict[str, Any]:
    """Return the ``value``, ``stamp`` and ``raw`` that represent the bytes of a row in its line of the file.

    ``value`` is the JSON of what follows the stamp. ``raw`` is included only if an import could not reproduce
    the bytes from ``value``.
    """
    stamp, data = split_stamp(stored)
    if stamp_prefix(stamp) + data != stored:
        # The first bytes of the row look like a stamp, but are not the prefix that an import would write for
        # that stamp. To preserve them, export the whole row as data without a stamp.
        stamp = 0
        data = stored
    text = _lossless_json(data)
    if text is not None:
        return {"value": msgspec.Raw(text), "stamp": stamp}
    # An import uses ``raw``, so this ``value`` is only for human readers.
    return {"value": msgspec.Raw(complete_json(data)), "raw": data, "stamp": stamp}


def _lossless_json(data: bytes) -> bytes | None:
    """Return a msgpack value as JSON; None if converting that back would not give the same bytes."""
    with suppress(*_CODEC_ERRORS):
        text = json.encode(msgpack.decode(data))
        if msgpack.encode(json.decode(text)) == data:
            return text
    return None


def _row_line(row: rpc.MachineRow) -> bytes:
    """Return the JSON for one row, without a line break."""
    group = row.group
    stored_key = row.key
    key = _readable_key(group, stored_key)
    # If an import could not derive the stored key from the readable one, the line has both.
    is_lossless = _stored_key(group, key) == stored_key
    raw_key = UNSET if is_lossless else stored_key
    return json.encode(_Row(group, key, raw_key, **_value_fields(row.value)))


def _readable_key(group: str, stored_key: bytes) -> Any:
    """Return the key of a row as its line shows it: a table's key, an event's number, or else text."""
    if group.startswith("."):  # a table
        return decode_key(stored_key)
    if group in (EVENTS, EVENT_GAPS):
        return int.from_bytes(stored_key)
    return stored_key.decode(errors="replace")


def _stored_key(group: str, key: Any) -> bytes | None:
    """Return the bytes under which a row of ``group`` is stored, from the readable ``key`` in its line.

    Return None if ``key`` does not determine them. Such a line needs a ``raw_key``.
    """
    if group.startswith("."):  # a table
        # Only str and int keys keep their type in JSON.
        codec = _KEY_CODECS.get(type(key))
        if codec is None:
            return None
        return codec.encode_for_lookup(key) or None  # b"" stands for an invalid key
    if group in (EVENTS, EVENT_GAPS):
        is_event_number = type(key) is int and 0 <= key < 2**64
        return event_key(key) if is_event_number else None
    return key.encode() if type(key) is str else None


class ExportWriter:
    """Turns the responses of an ``Export`` call into the bytes of a file."""

    def __init__(self, machine: str) -> None:
        self._machine = machine
        self._digest = sha256()  # of all lines so far
        self.rows_written = 0  # the number of rows so far
        self.row_count: int | None = None  # the total that the first response announces; None before it

    def add(self, response: rpc.ExportResponse) -> bytes:
        """Return the lines for the next response, preceded by the header line if it is the first."""
        lines = [_row_line(row) for row in response.rows]
        self.rows_written += len(lines)
        if self.row_count is None:
            self.row_count = response.row_count
            lines.insert(0, self._header_line(response))
        data = b"".join(line + b"\n" for line in lines)
        self._digest.update(data)
        return data

    def _header_line(self, first_response: rpc.ExportResponse) -> bytes:
        """Return the JSON for the first line of the file, without a line break."""
        header = _Header(
            format="tercet-machine",
            format_version=EXPORT_FORMAT,
            machine=self._machine,
            rows=first_response.row_count,
            time_shift=first_response.time_shift,
            schema=_Value(**_value_fields(first_response.schema)),
        )
        return json.encode(header)

    def finish(self) -> bytes:
        """Return the last line. Raises ``DamagedExport`` if responses are missing."""
        if self.rows_written != self.row_count:
            raise DamagedExport(f"the export has ended after {self.rows_written:,} rows")
        return json.encode({"sha256": self._digest.hexdigest()}) + b"\n"


class ExportReader:
    """Reads a file once, a line at a time. The constructor and ``rows`` raise ``DamagedExport``."""

    def __init__(self, file: TextIO) -> None:
        """Read and decode the header of a file from ``user_files.open_text``. The rows are read later."""
        self._file = file
        self._digest = sha256()  # of the lines that have been decoded
        self._line_number = 0  # of the last line that was read, from 1
        self._is_line_complete = True  # whether that line has its line break
        header = self._read_header()
        self.machine = header.machine
        self.row_count = header.rows
        self.time_shift = header.time_shift  # ``Time.shift`` of the exporting cluster
        self.schema = self._stored_bytes(header.schema)  # in msgpack
        #: The SHA-256 of the file in hexadecimal digits. It is known once ``rows`` has ended.
        self.checksum = ""

    def _read_header(self) -> _Header:
        line = self._read_line()
        if not line:
            raise DamagedExport("it is empty")
        if b'"tercet-machine"' not in line:
            start = line.decode().rstrip()[:40]
            raise DamagedExport(f"it starts with {start!r}, not with the header that 'machine export' writes")
        return self._hash_and_decode(line, json.Decoder(_Header))

    def rows(self) -> Iterator[tuple[str, bytes, bytes]]:
        """Yield the group, the key and the value of each row.

        The checksum is in the last line, so the caller can trust the rows only once the iteration has ended.
        """
        decoder = json.Decoder(_Row)
        count = 0
        while True:
            line = self._read_line()
            if not line:
                raise DamagedExport(f"it is truncated after line {self._line_number}")
            # The trailer is the last line, which has the checksum of all earlier ones.
            trailer = _TRAILER.fullmatch(line)
            if trailer is not None:
                break
            row = self._hash_and_decode(line, decoder)
            count += 1
            yield row.group, self._key_bytes(row), self._stored_bytes(row)
        self._verify_end(checksum=trailer[1].decode(), count=count)

    def _key_bytes(self, row: _Row) -> bytes:
        """Return the stored key of the row in the current line. Raises ``DamagedExport`` if it is unknown."""
        if row.raw_key is not UNSET:
            return row.raw_key
        key = _stored_key(row.group, row.key)
        if key is None:
            raise DamagedExport(f"the key in line {self._line_number} needs a raw_key")
        return key

    def _verify_end(self, checksum: str, count: int) -> None:
        """Check the file against the ``checksum`` in its last line, and its ``count`` of rows."""
        if checksum != self._digest.hexdigest():
            raise DamagedExport("its checksum does not match: it was damaged or edited")
        if self._read_line():
            raise DamagedExport(f"it continues after the checksum, in line {self._line_number}")
        if count != self.row_count:
            raise DamagedExport(f"it has {count:,} rows, but its first line announces {self.row_count:,}")
        self.checksum = checksum

    def _read_line(self) -> bytes:
        """Return the next line that is not blank, as the writer has hashed it; b"" at the end of the file."""
        while line := self._file.readline(_LINE_CHARACTERS_MAX):
            self._line_number += 1
            if len(line) == _LINE_CHARACTERS_MAX:
                raise DamagedExport(f"line {self._line_number} is too long")
            self._is_line_complete = line.endswith("\n")
            content = line.strip(" \t\n")
            if content:
                return content.encode() + b"\n"
        return b""

    def _hash_and_decode(self, line: bytes, decoder: json.Decoder[_Line]) -> _Line:
        """Add a line to the checksum, and decode it."""
        self._digest.update(line)
        try:
            return decoder.decode(line)
        except _CODEC_ERRORS as problem:
            if not self._is_line_complete:
                raise DamagedExport(f"it is truncated in line {self._line_number}") from None
            raise DamagedExport(f"line {self._line_number} is not valid: {problem}") from None

    def _stored_bytes(self, value: _Value) -> bytes:
        """Return the bytes of a value in the current line. Raises ``DamagedExport`` if it is invalid."""
        try:
            return value.to_stored_bytes()
        except _CODEC_ERRORS as problem:
            raise DamagedExport(f"the value in line {self._line_number} is not valid: {problem}") from None
