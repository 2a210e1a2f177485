"""Traces for other programs: a CBOR sequence whose first item names the fields of the records.

A record is an array that begins with its kind: Start, Step or Note. Live recording stays with msgpack
(``core.trace``), which costs a sixth.
"""

from __future__ import annotations

from typing import Final

import msgspec

from tercet.core.trace import BadTrace, Header, Note, Record, Start, Step, Trace, read_trace
from tercet.jepsen_like.history.cbor_seq import is_sequence, read_sequence, write_sequence

__all__ = ["load_trace", "pack_trace"]

_FORMAT: Final = "tercet-trace"


def pack_trace(trace: Trace) -> bytes:
    """The trace as a CBOR sequence."""
    fields = {kind.__name__: kind.__struct_fields__ for kind in (Start, Step, Note)}
    about = {"header": trace.header, "truncated": trace.truncated, "fields": fields}
    return b"".join(write_sequence(_FORMAT, 1, trace.records, **about))


def load_trace(data: bytes) -> Trace:
    """Read a trace of either kind; raises ``BadTrace``."""
    if not is_sequence(data):
        return read_trace(data)
    try:
        about, records = read_sequence(data, _FORMAT, 1, Record)
        header = msgspec.convert(about.get("header"), Header)
    except ValueError as error:
        raise BadTrace(f"not a trace: {error}") from None
    return Trace(header, tuple(records), truncated=about.get("truncated") is True)
