"""The names and the values of the rows of served instances."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.core.remote.keys import (
    Address,
    Tenure,
    address_of,
    call_prefix,
    check_key,
    end_of,
    key_prefix,
    read_class,
    read_value,
    row_value,
    service_prefix,
)

KEYS = st.lists(st.sampled_from(["a", "/", "%", "25", "2F", "0", "\n", "é"]), min_size=1, max_size=5).map(
    "".join
)


def test_stored_form_is_fixed() -> None:
    assert Address("Room", "a/b%", 0xAB, 26).row() == b"tercet/serve/Room/a%2Fb%25/00000000000000ab-1a"
    assert row_value(Tenure.HELD, "host:7") == b"held host:7"
    assert call_prefix("Room") == b"remote/Room/"


@settings(max_examples=50)
@given(KEYS, st.integers(0, 2**64 - 1), st.integers(0, 2**60 - 1))
def test_row_gives_its_address(key: str, endpoint: int, instance: int) -> None:
    address = Address("Room", key, endpoint, instance)
    assert address_of(address.row()) == address


@settings(max_examples=50)
@given(KEYS, KEYS)
def test_range_of_a_key_has_only_its_own_rows(key: str, other: str) -> None:
    prefix = key_prefix("Room", key)
    assert (prefix <= Address("Room", other, 2**64 - 1, 1).row() < end_of(prefix)) == (key == other)


@pytest.mark.parametrize("service", ["Room", "Roo", "Room0", "Room.", "Rooms"])
def test_range_of_a_class_has_only_its_own_rows(service: str) -> None:
    prefix = service_prefix("Room")
    assert (prefix <= Address(service, "é", 1, 1).row() < end_of(prefix)) == (service == "Room")


@pytest.mark.parametrize("row", [
    b"tercet/serve/Room/a",
    b"tercet/serve//a/0000000000000001-1",
    b"tercet/serve/Room//0000000000000001-1",
    b"tercet/serve/Room/a/b/0000000000000001-1",
    b"tercet/serve/Room/a%/0000000000000001-1",
    b"tercet/serve/Room/a%2f/0000000000000001-1",
    b"tercet/serve/Room/\xff/0000000000000001-1",
    b"tercet/serve/\xff/a/0000000000000001-1",
    b"tercet/serve/Room/a/1-1",
    b"tercet/serve/Room/a/000000000000000A-1",
    b"tercet/serve/Room/a/0000000000000001-01",
    b"tercet/serve/Room/a/0000000000000001-1\n",
    b"tercet/serve/Room/a/0000000000000001-" + b"f" * 16,
    b"x/tercet/serve/Room/a/0000000000000001-1",
])  # fmt: skip
def test_row_that_serve_does_not_write_has_no_address(row: bytes) -> None:
    assert address_of(row) is None


def test_any_value_is_readable() -> None:
    assert read_value(row_value(Tenure.KEY, "a b\udc80")) == ("key", "a b?")


@pytest.mark.parametrize("served_class", [b"", b'[["Device"],"app",["ping"]]'])
def test_value_of_a_row_keeps_the_class_apart_from_the_process(served_class: bytes) -> None:
    value = row_value(Tenure.HELD, "host:7", served_class)
    assert (*read_value(value), read_class(value)) == ("held", "host:7", served_class)
    assert read_value(b"\xff") == ("\ufffd", "")


@pytest.mark.parametrize(("key", "error", "message"), [
    (b"a", TypeError, "must be a str"),
    ("", ValueError, "1 to 198 bytes"),
    ("é" * 99 + "a", ValueError, "1 to 198 bytes"),
    ("a" * 197 + "\0", ValueError, "1 to 198 bytes"),
    ("\udc80", ValueError, "valid Unicode"),
])  # fmt: skip
def test_invalid_key_is_rejected(key: object, error: type[Exception], message: str) -> None:
    check_key("a")
    check_key("é" * 99)
    with pytest.raises(error, match=message):
        check_key(key)
