"""Tests for Go's JSON error messages. The golden recording ``m3_json`` has them from real etcd."""

from __future__ import annotations

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.net.server.gateway.json_errors import json_syntax_error


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "unexpected EOF"),
        ('{"a"', "unexpected EOF"),
        ("x", "invalid character 'x' looking for beginning of value"),
        ("{a", "invalid character 'a' looking for beginning of object key string"),
        ('{"a" 1}', "invalid character '1' after object key"),
        ('{"a":1 "b"', "invalid character '\"' after object key:value pair"),
        ("[1 2]", "invalid character '2' after array element"),
        ("[1,]", "invalid character ']' looking for beginning of value"),
        ("trux", "invalid character 'x' in literal true (expecting 'e')"),
        ("-x", "invalid character 'x' in numeric literal"),
        ("1.x", "invalid character 'x' after decimal point in numeric literal"),
        ("1e+x", "invalid character 'x' in exponent of numeric literal"),
        ('"a\nb"', r"invalid character '\n' in string literal"),
        (r'"a\x"', "invalid character 'x' in string escape code"),
        (r'"\u12g4"', r"invalid character 'g' in \u hexadecimal character escape"),
        ("'", r"invalid character '\'' looking for beginning of value"),
        ("é", "invalid character 'Ã' looking for beginning of value"),
    ],
)
def test_syntax_errors_match_go(text: str, message: str) -> None:
    assert json_syntax_error(text) == message


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "unexpected end of JSON input"),
        ("-", "invalid character ' ' in numeric literal"),
        ("tru", "invalid character ' ' in literal true (expecting 'e')"),
        ("1 x", "invalid character 'x' after top-level value"),
        (" 1 ", ""),
    ],
)
def test_standalone_value_errors_match_go(text: str, message: str) -> None:
    assert json_syntax_error(text, alone=True) == message


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
)


@settings(max_examples=30)
@pytest.mark.costly
@given(VALUES, st.sampled_from([None, 1]), st.booleans())
def test_valid_json_has_no_error(value: object, indent: int | None, ascii_only: bool) -> None:
    assert json_syntax_error(json.dumps(value, indent=indent, ensure_ascii=ascii_only), alone=True) == ""


@given(st.text(alphabet='{}[]:,"\\0123456789.eE+-truefalsn u', max_size=12))
def test_errors_agree_with_pythons_decoder(text: str) -> None:
    try:
        json.loads(text)
    except ValueError:
        assert json_syntax_error(text, alone=True)
    else:
        assert json_syntax_error(text, alone=True) == ""


def test_deep_nesting_does_not_recurse() -> None:
    assert json_syntax_error("[" * 30_000) == "unexpected EOF"


def test_only_the_beginning_of_a_large_body_is_scanned() -> None:
    assert json_syntax_error("[x" + "1," * 20_000) == "invalid character 'x' looking for beginning of value"
    assert json_syntax_error("[" + "1," * 20_000 + "x") == "invalid JSON after the first 32768 characters"
