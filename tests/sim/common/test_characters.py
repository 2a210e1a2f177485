"""Reports show a user's text as text, and escape the characters that would hide or reorder it."""

from __future__ import annotations

import pytest

from tercet.sim.common.characters import printable, readable
from tercet.sim.common.objects import ObjectId
from tercet.sim.protocols.exchange import describe_bytes
from tercet.sim.story.messages import describe_json, describe_value
from tercet.sim.testbed.client_calls import format_value

WALES = "🏴\U000e0067\U000e0062\U000e0077\U000e006c\U000e0073\U000e007f"
FAMILY = "👨\u200d👩\u200d👧"


@pytest.mark.parametrize(
    "text", ["你\u3000好", FAMILY, "❤\ufe0f\u200d🔥", WALES, "\u06cc\u200c\u062e", "\U0001fae9"]
)
def test_text_stays_text_in_each_kind_of_line(text):
    assert printable(text) == text
    assert format_value(text) == describe_value(text.encode()) == describe_json(f'"{text}"') == f"'{text}'"
    assert str(ObjectId.key(text)) == f"key {text}"
    assert describe_bytes(text.encode(), 100) == text.replace("\u3000", " ")


@pytest.mark.parametrize("hidden", "\x1b\x9b\u202e\u2066\u200f\u200b\u200d\ufeff\U000e0041", ids=ascii)
def test_hidden_character_is_escaped(hidden):
    text = f"a{hidden}b"
    assert f"'{printable(text)}'" == format_value(text) == describe_value(text) == ascii(text)
    assert str(ObjectId.key(text)) == f"key {text!a}"


@pytest.mark.parametrize("value", ["\\u3000", b"\\u3000\xa0\xff", "\udc80", "\n"], ids=ascii)
def test_backslashes_and_bytes_keep_their_escapes(value):
    assert readable(repr(value)) == repr(value)


def test_binary_value_has_an_escape_for_each_byte():
    assert describe_value(b"\xc3\xa9\xff") == "'\\xc3\\xa9\\xff'"
