"""The one comparison of a sender's type with a receiver's, for every value that crosses between programs.

Names travel in the types, and not in the data. So the receiver of an array or of a number cannot infer from
the value that an attribute has moved, or that an enum was renumbered. ``misreading`` lists what is safe:

- In each place, one side may have more attributes or alternatives than the other. If each side has one that
  the other lacks, that looks like a rename.
- What both sides have must have the same type, and in an array the same position.
- An attribute that is omitted if it has its default keeps that default.
- An enum member keeps its value, and a number keeps one of its names.

What only the sender has stops only a value that uses it. Decoding fails for an enum member or an alternative,
and ``unknown_attributes`` finds an attribute. All shapes here are results of ``call_types.reduced``.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from .shape import OMITTED_UNSET, TABLE, UNION, Shape

#: A part of a type that a program has not described. It is not compared.
ANY: Final = Shape("any")
#: ``Any`` in an annotation. Such a value is plain JSON.
UNTYPED: Final = Shape("untyped")

#: The *meaning* of a kind is the kind itself, except for these, which are interchangeable with another.
_MEANINGS: Final = {
    "int": "number", "float": "number", "vartuple": "list", "collection": "list", "frozenset": "set",
    "bytearray": "bytes", "memoryview": "bytes", "frozendict": "dict", TABLE: "dict",
}  # fmt: skip
#: The meanings that a value keeps if it is decoded without a type.
_PLAIN: Final = frozenset({UNTYPED.kind, "none", "bool", "number", "str", "list", "tuple", "dict"})
#: A union may have several of these meanings, but a decoder that lacks one could read it as another. Strings
#: need no such rule, because msgspec allows only one alternative that is encoded as text.
_NUMERIC: Final = frozenset({"number", "enum", "flag", "decimal"})
_MEANINGS_OF_CONSTANTS: Final = {"None": "none", "True": "bool", "False": "bool"}
_REMEDY: Final = "keep the old name, position and type, or add a method"


class Member(NamedTuple):
    """A member of an enum."""

    name: str
    value: str  # its ``repr``


def misreading(path: str, writer: Shape, reader: Shape) -> str:
    """Return why a value of ``writer`` is not safe to decode as ``reader``, with the remedy; "" if it is.

    Args:
        path: Names the value in the message.
        reader: A part with a conversion is not compared, because that function is responsible for it.
    """
    for place, sent, read in _shared_types(path, writer, reader):
        if problem := _type_problem(sent, read):
            return f"{place} {problem}"
    return ""


def places(writer: Shape, reader: Shape) -> Iterator[tuple[Shape, Shape]]:
    """Yield both shapes of each place that two types share. A union yields its shared alternatives."""
    for _place, sent, read in _shared_types("", writer, reader):
        yield from _shared_alternatives(sent, read)


def _shared_types(path: str, writer: Shape, reader: Shape) -> Iterator[tuple[str, Shape, Shape]]:
    """Yield the path and both types of a value, and then those of each part that both sides have."""
    is_converted = any(alternative.conversions for alternative in reader.alternatives())
    if is_converted or ANY.kind in (writer.kind, reader.kind):
        return
    writer = _with_tags_of(reader, writer)
    reader = _with_tags_of(writer, reader)
    yield path, writer, reader
    for sent, read in _shared_alternatives(writer, reader):
        for key, part in sent.parts.items():
            if key in read.parts:
                yield from _shared_types(f"{path}.{sent.part_name(key)}", part, read.parts[key])


def _with_tags_of(other: Shape, shape: Shape) -> Shape:
    """Return ``shape``, in which a constant attribute has become a tag if ``other`` has that tag.

    A Pydantic model's ``kind: Literal["card"]`` is an attribute in ``Card``, but a tag in ``Card | Cash``.
    """
    if shape.kind == UNION:
        return replace(shape, parts={key: _with_tags_of(other, part) for key, part in shape.parts.items()})
    for name, value in (alternative.tag for alternative in other.alternatives() if alternative.tag):
        if list(shape.parts.get(name, ANY).parts) == [repr(value)]:
            parts = {key: part for key, part in shape.parts.items() if key != name}
            return replace(shape, parts=parts, tag=(name, value))
    return shape


def _shared_alternatives(writer: Shape, reader: Shape) -> list[tuple[Shape, Shape]]:
    read = _by_meaning(reader)
    return [(sent, read[meaning]) for meaning, sent in _by_meaning(writer).items() if meaning in read]


def _type_problem(writer: Shape, reader: Shape) -> str:
    """Compare the types of one place, but not those of its parts."""
    if not _have_safe_alternatives(writer, reader):
        sent_text = " or ".join(_by_meaning(writer))
        read_text = " or ".join(_by_meaning(reader))
        return f"is {sent_text} for the sender, but {read_text} for the receiver: {_REMEDY}"
    for sent, read in _shared_alternatives(writer, reader):
        if problem := _member_problem(sent, read) or _attribute_problem(sent, read):
            return problem
    return ""


def _have_safe_alternatives(writer: Shape, reader: Shape) -> bool:
    if UNTYPED.kind in (writer.kind, reader.kind):
        return _is_plain(writer) and _is_plain(reader)
    fewer, more = sorted((set(_by_meaning(writer)), set(_by_meaning(reader))), key=len)
    if not fewer <= more:
        return False
    # If only one side has the enum in ``float | Level``, the number 1 means something else on each side.
    return not (_NUMERIC & fewer and _NUMERIC & (more - fewer))


def _is_plain(shape: Shape) -> bool:
    """Return whether JSON has all the names and types of such a value, so that it needs no annotation."""
    for meaning, alternative in _by_meaning(shape).items():
        is_object = alternative.is_record and not alternative.is_array
        if meaning not in _PLAIN and not is_object and not alternative.is_recursive_reference:
            return False
        if meaning == "dict" and not _by_meaning(alternative.parts.get("key", ANY)).keys() <= {
            "str",
            "untyped",
        }:
            return False
        if alternative.kind != "enum" and not all(map(_is_plain, alternative.parts.values())):
            return False
    return True


def _by_meaning(shape: Shape) -> dict[str, Shape]:
    return {
        meaning: alternative for alternative in shape.alternatives() for meaning in _meanings(alternative)
    }


def _meanings(shape: Shape) -> list[str]:
    """Return the meaning of a type that is not a union. Only a ``Literal`` can have several."""
    if shape.is_record:
        kind = "array record" if shape.is_array else "record"
        return [kind if shape.tag is None else f"{kind} with {shape.tag[0]}={shape.tag[1]!r}"]
    if shape.is_recursive_reference:
        return [f"enclosing record {shape.levels}"]
    if shape.kind != "enum":
        return [_MEANINGS.get(shape.kind, shape.kind)]
    if shape.flag_bits:
        return ["flag"]
    if shape.members:
        # A value that is a string is its own name.
        return ["enum" if any(map(is_integer, shape.members.values())) else "str"]
    return [
        "number" if is_integer(value) else _MEANINGS_OF_CONSTANTS.get(value, "str") for value in shape.parts
    ]


def _attribute_problem(sent: Shape, read: Shape) -> str:
    """Compare the names in two records. In an array, a name includes its position, as in "0:sender"."""
    if not sent.is_record:
        return ""
    # The active class lacks a hidden attribute, so a new attribute of the receiver is not its new name.
    only_sent = [key for key, part in sent.parts.items() if key not in read.parts and not part.is_hidden]
    only_read = [key for key in read.parts if key not in sent.parts]
    if only_sent and only_read:
        return f"has {only_sent[0]} for the sender, but {only_read[0]} for the receiver: {_REMEDY}"
    for key in only_read:
        if not read.parts[key].is_optional:
            return f"lacks {read.part_name(key)}, which the receiver requires: give that attribute a default"
    for key, part in sent.parts.items():
        if part.omitted and key in read.parts and _fills_in_other_value(read.parts[key], part.omitted):
            if part.omitted == OMITTED_UNSET:
                return (
                    f"omits {sent.part_name(key)} if it is UNSET, so the receiver must have that default too"
                )
            return (
                f"omits {sent.part_name(key)} if it has its default, but the receiver has another default: "
                "remove omit_defaults one release before you change a default"
            )
    return ""


def _fills_in_other_value(attribute: Shape, omitted: bytes) -> bool:
    """Return whether the receiver's ``attribute`` differs from the value that the sender has ``omitted``."""
    if attribute.omitted is not None:
        return attribute.omitted != omitted
    if omitted == OMITTED_UNSET:
        return False  # only a value that is UNSET has a problem: see ``sender_values``
    return attribute.has_factory or attribute.default not in (None, omitted)


def _member_problem(sent: Shape, read: Shape) -> str:
    conflict = conflicting_members(sent, read)
    if conflict is None:
        return ""
    own, other = conflict
    return (
        f"has {own.name} = {own.value} for the sender, but {other.name} = {other.value} for the receiver: "
        "keep the value of each enum member, give a new member an unused value, and keep a former name as "
        "an alias for one release"
    )


def conflicting_members(writer: Shape, reader: Shape) -> tuple[Member, Member] | None:
    """Return a member of each enum that shares only its name, or only its number, with the other; or None."""
    for name, value in writer.members.items():
        if reader.members.get(name, value) != value:
            return Member(name, value), Member(name, reader.members[name])
    values_with_kept_name = {value for name, value in writer.members.items() if name in reader.members}
    reader_names = {value: name for name, value in reader.members.items()}
    for name, value in writer.members.items():
        if is_integer(value) and value in reader_names and value not in values_with_kept_name:
            return Member(name, value), Member(reader_names[value], value)
    return None


def is_integer(value_repr: str) -> bool:
    """Return whether the ``repr`` of an enum's value is that of an integer."""
    return value_repr.removeprefix("-").isdigit()


def receiving_parameters(writer: Mapping[str, Shape], reader: Mapping[str, Shape]) -> dict[str, str]:
    """Return the reader's name for each parameter that both have, under its present name or a former one.

    Raises:
        ValueError: One side has two parameters for one of the other side.
    """
    reader_names = {alias: name for name, shape in reader.items() for alias in (name, *shape.former_names)}
    receivers: dict[str, str] = {}
    for name, shape in writer.items():
        matches = sorted(
            {reader_names[alias] for alias in (name, *shape.former_names) if alias in reader_names}
        )
        if len(matches) > 1:
            raise ValueError(f"{name} could be {matches[0]} or {matches[1]}, because one is a former name")
        if matches and matches[0] in receivers.values():
            raise ValueError(
                f"{name} and another parameter could be {matches[0]}, because one is a former name"
            )
        if matches:
            receivers[name] = matches[0]
    return receivers
