"""The attributes that a caller lacks, and the changes of a stored value that erase one."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from tercet.net.values.call_types import reduced, shape_with_defaults
from tercet.net.values.filled_attributes import Filled, Lacked, lacked_attributes
from tercet.net.values.names import places


def struct(names: str, **options: Any) -> Any:
    """Return a class with an attribute for each character, whose default is 0."""
    return msgspec.defstruct("Record", [(name, Any, 0) for name in names], **options)


def lacked(*pairs: tuple[Any, Any]) -> Lacked:
    """Compare pairs of an active type and a caller's type."""
    shapes = [[reduced(shape_with_defaults(kind)) for kind in pair] for pair in pairs]
    return lacked_attributes(place for active, caller in shapes for place in places(active, caller))


@pytest.mark.parametrize(
    ("pairs", "missing", "known"),
    [
        ([(struct("ab"), struct("b"))], "a", "b"),
        ([(struct("ab", array_like=True), struct("a", array_like=True))], "b", "a"),
        ([(struct("ab", rename="upper"), struct("A"))], "b", "a"),
        ([(struct("ab"), dict[str, int]), (struct("cd"), struct("c"))], "d", "c"),
        ([(dict[str, struct("a")], struct("b"))], "", ""),
        ([(struct("ab"), struct("ab")), (struct("ab"), struct("a"))], "b", "a"),
    ],
)
def test_caller_lacks_an_attribute_if_any_of_its_records_does(pairs: Any, missing: str, known: str) -> None:
    result = lacked(*pairs)
    assert [attribute.name for attribute in result.missing] == list(missing)
    assert sorted(attribute.name for attribute in result.known) == list(known)
    assert result.without_default == ()


Record = struct("ab")


@pytest.mark.parametrize("default", [0, []], ids=["hashable", "unhashable"])
@pytest.mark.parametrize(
    ("old", "new", "is_erased"),
    [
        ("1*", "1", True),
        ("1*", "2", True),
        ("1* 2*", "2* 1", True),
        ("1* 2", "2 2", True),
        ("1*", "1*", False),
        ("1", "2", False),
        ("1*", "1* 2", False),
        ("1* 2", "2", False),
        ("1* 2", "1 2*", False),
    ],
)
def test_value_is_erased_if_a_changed_record_has_the_filled_one_and_fewer_have_another(
    old: str, new: str, is_erased: bool, default: Any
) -> None:
    def records(words: str) -> list[Any]:
        """Return a record for each word. With "*", it has a value for the attribute that the caller lacks."""
        return [Record(word[0], "value" if "*" in word else default) for word in words.split()]

    comparison = lacked((Record, struct("a")))
    assert not Filled(comparison, [None])
    filled = Filled(comparison, records("1"))
    assert filled and filled.erased_attribute(records(old), records(new)) == ("b" if is_erased else "")
