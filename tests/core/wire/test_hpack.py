"""The HPACK decoder and encoder, compared with the ``hpack`` package."""

from __future__ import annotations

import pytest
from hpack import Decoder, Encoder
from hpack.exceptions import HPACKError
from hpack.huffman import HuffmanEncoder
from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH
from hpack.huffman_table import decode_huffman as package_huffman
from hpack.table import HeaderTable
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tercet.core.wire.http2.hpack import (
    STATIC,
    STATIC_INDEXES,
    HeaderDecoder,
    HeaderListTooLarge,
    HpackError,
    decode_huffman,
    encode_plain,
)

_NAMES = st.sampled_from([b":path", b":method", b"grpc-timeout", b"user-agent", b"token", b"x"]) | st.binary(
    min_size=1, max_size=12
)
_VALUES = st.sampled_from([b"", b"POST", b"4999m", b"a" * 200]) | st.binary(max_size=40)
_FIELDS = st.lists(st.tuples(_NAMES, _VALUES, st.booleans()), max_size=8)


def test_static_table_matches_hpack_package() -> None:
    assert STATIC == HeaderTable.STATIC_TABLE
    assert STATIC_INDEXES == HeaderTable.STATIC_TABLE_MAPPING


@settings(max_examples=40)
@given(st.lists(st.tuples(_FIELDS, st.booleans(), st.sampled_from([None, 0, 64, 1000, 4096])), max_size=8))
def test_decoder_reads_blocks_from_hpack_package(
    blocks: list[tuple[list[tuple[bytes, bytes, bool]], bool, int | None]],
) -> None:
    encoder = Encoder()
    decoder = HeaderDecoder(4096, 1 << 20)
    for fields, huffman, size in blocks:
        if size is not None:
            encoder.header_table_size = size
        block = encoder.encode(fields, huffman=huffman)
        assert decoder.decode(block) == [(name, value) for name, value, _ in fields]


@given(st.lists(st.binary(max_size=60), max_size=6))
@example([b"\x82\xbf"])
@example([b"\x40\x01a\x01b\xbe", b"\xbe", b"\x20\xbe"])
@settings(max_examples=150)
def test_decoder_agrees_with_hpack_package_on_arbitrary_bytes(blocks: list[bytes]) -> None:
    ours = HeaderDecoder(4096, 1 << 20)
    theirs = Decoder()
    for block in blocks:
        try:
            mine = ours.decode(block)
        except HpackError:
            mine = None
        try:
            expected = [(bytes(n), bytes(v)) for n, v in theirs.decode(block, raw=True)]
        except HPACKError:
            expected = None
        assert mine == expected
        if mine is None:
            return


@given(st.binary(max_size=30))
@settings(max_examples=150)
def test_huffman_decoder_agrees_with_hpack_package_on_arbitrary_bytes(text: bytes) -> None:
    try:
        expected = package_huffman(text)
    except HPACKError:
        with pytest.raises(ValueError, match="code"):
            decode_huffman(text)
    else:
        assert decode_huffman(text) == expected


@given(st.binary(max_size=100))
def test_huffman_round_trips(text: bytes) -> None:
    encoded = HuffmanEncoder(REQUEST_CODES, REQUEST_CODES_LENGTH).encode(text)
    assert decode_huffman(encoded) == text


@settings(max_examples=40)
@given(st.lists(st.tuples(_NAMES, _VALUES), max_size=8))
def test_plain_encoding_does_not_touch_dynamic_table(fields: list[tuple[bytes, bytes]]) -> None:
    decoder = Decoder()
    block = encode_plain(fields)
    for _ in range(2):
        assert [(bytes(n), bytes(v)) for n, v in decoder.decode(block, raw=True)] == fields
    assert not decoder.header_table.dynamic_entries


def test_decoder_reports_dynamic_table_changes() -> None:
    decoder = HeaderDecoder()
    for block, changed in [(b"\x82", False), (b"\x40\x01a\x01b", True), (b"\xbe", False), (b"\x20", True)]:
        decoder.decode(block)
        assert decoder.changed is changed


def test_hpack_bomb_hits_header_list_limit() -> None:
    decoder = HeaderDecoder(4096, 65536)
    decoder.decode(b"\x40\x01a\x7f\xa1\x1e" + b"v" * 4000)
    with pytest.raises(HeaderListTooLarge):
        decoder.decode(b"\xbe" * 10_000)


@pytest.mark.parametrize(
    "block",
    [
        b"\x80",
        b"\xff\xff\xff\xff\xff\x7f",
        b"\x00\x01",
        b"\x00\x7f\x00ab",
        b"\x3f\xe2\x1f",
        b"\x82\x20",
        b"\x00\x81\xff\x00",
    ],
    ids=["index 0", "long integer", "no name", "short name", "table too large", "late update", "Huffman EOS"],
)
def test_decoder_rejects_malformed_block(block: bytes) -> None:
    with pytest.raises(HpackError):
        HeaderDecoder().decode(block)
