"""The round-trip check compares the type and the value of each primitive part."""

from math import nan

import msgspec
import pytest

from tercet.net.values.round_trip import check_round_trip


class Box(msgspec.Struct):
    name: str
    content: object


@pytest.mark.parametrize(
    ("value", "decoded"), [(True, 1), (1.0, 1), (b"a", bytearray(b"a")), (1, 2), ("a", "b"), (nan, 0.0)]
)
def test_changed_part_is_rejected(value: object, decoded: object) -> None:
    with pytest.raises(TypeError, match="would be read back as"):
        check_round_trip(Box("tea", value), Box("tea", decoded), "the box")


def test_error_skips_harmless_differences() -> None:
    with pytest.raises(TypeError, match="the list holds 'a'"):
        check_round_trip([nan, 1, "a"], [nan, 1.0, "b"], "the list")
