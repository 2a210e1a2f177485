"""The structure of a type, and traversal of stored values as plain data along that structure.

A shape contains nothing that depends on the Python version.

If a record is stored as an array, the keys of its ``parts`` have the form "POSITION:NAME".
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import KEEP, Enum, Flag
from typing import Any, Final, TypeAlias, get_origin

import msgspec
from msgspec import inspect as types
from msgspec.structs import asdict, replace

from .codec import preserve_offsets
from .models import has_custom_factory, model_as_dict, tag_enum, wire_type_info
from .parts import fill_defaults
from .records import Record, RecordField, RecordKind, record_of
from .type_rules import allows_unset

#: The kind of a ``Table``, which has a row per item.
TABLE: Final = "table"
UNION: Final = "union"
#: The kind of an int in a key. Unlike another int, it cannot be read as a float.
INT_KEY: Final = "int key"
#: The highest version of a state machine.
VERSION_MAX: Final = 2**31 - 1
_STORABLE_BITS: Final = 2**64 - 1
#: ``Shape.omitted`` for the default ``msgspec.UNSET``. msgpack never uses this byte.
OMITTED_UNSET: Final = b"\xc1"

# The *form* of plain data is what tells the alternatives of a union apart. All others have the form "text".
_FORM_OF_TYPE: Final[Mapping[type, str]] = {
    dict: "dict",
    list: "list",
    int: "number",
    float: "number",
    bool: "bool",
    type(None): "none",
}
_FORM_OF_KIND: Final = {
    "dict": "dict",
    "list": "list",
    "set": "list",
    "frozenset": "list",
    "vartuple": "list",
    "collection": "list",
    "tuple": "list",
    "int": "number",
    "float": "number",
    "bool": "bool",
    "none": "none",
}

# The first bytes of maps and arrays in msgpack. A fixmap or fixarray has its length in the low four bits.
_FIXMAPS: Final = range(0x80, 0x90)
_FIXARRAYS: Final = range(0x90, 0xA0)
_ARRAY_16: Final = 0xDC
_ARRAY_32: Final = 0xDD
_MAP_16: Final = 0xDE
_MAP_32: Final = 0xDF

_encode_sorted: Final = msgspec.msgpack.Encoder(order="deterministic").encode
_encode_without_marks: Final = msgspec.msgpack.Encoder(enc_hook=model_as_dict).encode
_decode_untyped: Final = msgspec.msgpack.Decoder().decode
_split_array: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode

#: For each class, the name of the function that converts its values to each version.
ConversionsByClass: TypeAlias = Mapping[Any, dict[int, str]]
#: The records that enclose a value, outermost first.
EnclosingRecords: TypeAlias = tuple["Shape", ...]


class Shape(msgspec.Struct, frozen=True, omit_defaults=True):
    """The structure of a type."""

    kind: str  # with its constraints, such as "int(ge=0)"
    parts: dict[str, Shape] = {}  # attributes, elements, alternatives or allowed values
    conversions: dict[int, str] = {}  # the name of the function that converts such a value to each version
    tag: tuple[str, int | str] | None = None  # of a record in a union: the attribute and its value
    is_array: bool = False  # of a record whose parts are named "0:first", "1:second"
    levels: int = 0  # of a recursive type: it is the nth enclosing record
    # These describe an attribute of a record.
    is_optional: bool = False  # stored values may lack it
    attribute: str = ""  # its name in Python, if it is stored under another one
    former_names: tuple[str, ...] = ()  # of a renamed parameter
    # With ``omit_defaults``, or if it may be ``UNSET``: the value that is not sent, encoded; b"": none.
    omitted: bytes | None = None
    # These are only in stored shapes, never in the schema of a class.
    default: bytes | None = None  # of an attribute, encoded
    is_hidden: bool = False  # an attribute that is stored, but that the active class does not have
    # These describe an enum. A schema that an earlier build has stored may lack them.
    members: dict[str, str] = {}  # the ``repr`` of each value by name, with aliases; also of a record's tag
    flag_bits: int = 0  # of a ``Flag``: the bits that a value may combine
    # These are only in shapes with defaults, and 0.3 sets neither.
    has_factory: bool = False  # of an attribute: its default comes from user code, and may vary
    is_model: bool = False  # of a record: it is a Pydantic model, which knows its unset fields

    @property
    def is_record(self) -> bool:
        """Whether this is a dataclass, a Struct or another class with attributes."""
        return self.kind.startswith("record")

    @property
    def is_recursive_reference(self) -> bool:
        """Whether this only refers to an enclosing record. ``levels`` is 1 for the innermost, and so on."""
        return self.levels != 0

    @property
    def row_shape(self) -> Shape:
        """The shape of what one row of a field holds: the value of an item for a table, else the whole."""
        return self.parts["value"] if self.kind == TABLE else self

    def part_name(self, key: str) -> str:
        """Return the name of the attribute for a key of ``parts``, without an array's position prefix."""
        if not self.is_array:
            return key
        _position, _, name = key.partition(":")
        return name

    def parts_by_name(self) -> dict[str, Shape]:
        """Return the attributes of a record in order, by their names without a position."""
        return {self.part_name(key): part for key, part in self.parts.items()}

    def alternatives(self) -> list[Shape]:
        """Return the alternatives of a union. Any other shape is its own only alternative."""
        if self.kind != UNION:
            return [self]
        return [each for part in self.parts.values() for each in part.alternatives()]  # an alias may nest one

    def nested(self) -> Iterator[Shape]:
        """Yield this shape and all of its parts, at every level."""
        yield self
        for part in self.parts.values():
            yield from part.nested()

    def conversion_versions(self) -> list[int]:
        """Return the versions to which this shape or any nested one has a conversion, in ascending order."""
        versions: set[int] = set()
        for part in self.nested():
            versions.update(part.conversions)
        return sorted(versions)

    def with_conversions_after(self, version: int) -> Shape:
        """Return a copy with only the conversions to versions above ``version``, at every nesting level."""
        return replace(
            self,
            parts={name: part.with_conversions_after(version) for name, part in self.parts.items()},
            conversions={target: name for target, name in self.conversions.items() if target > version},
        )

    def without_conversions(self) -> Shape:
        """Return a copy of this shape without any conversions, also in its nested parts."""
        return self.with_conversions_after(VERSION_MAX + 1)  # no conversion has such a version


def shape_of(
    annotation: Any,
    conversions: ConversionsByClass | None = None,
    *,
    defaults: bool = False,
    skips_failing_defaults: bool = False,
    calls_factories: bool = True,
) -> Shape:
    """Return the shape of a type annotation.

    Args:
        conversions: The user's conversions, which are attached to the shapes of the classes they convert.
        defaults: Include the defaults of attributes. This calls their factories.
        skips_failing_defaults: Omit a default whose factory raises, or that cannot be encoded.
        calls_factories: False omits the defaults that come from user code.
    """
    info, originals = wire_type_info(annotation)
    builder = _ShapeBuilder(conversions or {}, originals, defaults, skips_failing_defaults, calls_factories)
    return builder.shape(info, outer_records=())


def table_shape(key: Any, value: Shape) -> Shape:
    """Return the shape of a ``Table`` whose keys have the type ``key``."""
    return Shape(TABLE, {"key": _as_key_shape(shape_of(key)), "value": value})


def arguments_shape(parameters: Mapping[str, Shape]) -> Shape:
    """Return the shape of a method's arguments: an array record with an attribute for each parameter."""
    parts = {f"{position}:{name}": shape for position, (name, shape) in enumerate(parameters.items())}
    return Shape("record", parts, is_array=True)


def _as_key_shape(shape: Shape) -> Shape:
    """Return the shape of a type that is used as the key of a dict or a table.

    An item is found by the encoding of its key, so a later class must encode each stored key in the same way.
    The result therefore permits fewer changes than ``shape``: no conversions, no new attributes, and no
    change from int to float. Only new enum values remain possible, because they change no stored key.
    """
    parts = {}
    for name, part in shape.parts.items():
        # A later class can add a part only if that is optional. So mark the values of an enum as optional,
        # and every other part, such as an attribute, as required.
        is_enum_value = part.kind == "value"
        parts[name] = replace(_as_key_shape(part), is_optional=is_enum_value, default=None)
    kind = INT_KEY if shape.kind == "int" else shape.kind  # unlike "int", this kind cannot become "float"
    return replace(shape, kind=kind, parts=parts, conversions={})


class _ShapeBuilder(msgspec.Struct):
    """Translates the type descriptions of ``msgspec.inspect`` into shapes.

    In all methods, ``info`` is such a description, and ``outer_records`` has those of the enclosing records.
    """

    conversions: ConversionsByClass
    originals: dict[Any, Any]  # the user's class for each generated Struct (``models``)
    includes_defaults: bool  # whether to include the defaults of attributes
    skips_failing_defaults: bool
    calls_factories: bool

    def shape(self, info: Any, outer_records: tuple[object, ...]) -> Shape:
        """Return the shape of the type ``info``, which occurs inside ``outer_records``, outermost first."""
        if isinstance(info, types.Metadata):  # this only wraps a type with documentation
            return self.shape(info.type, outer_records)
        # A record that contains itself would have an infinite shape, so the inner occurrence is a reference.
        for levels_up, record in enumerate(reversed(outer_records), start=1):
            if record is info:
                return Shape("recursive", levels=levels_up)

        shape = self._shape_without_own_conversions(info, outer_records)

        # Only a class, such as a record or an enum, can have conversions.
        cls = getattr(info, "cls", None)
        if cls is None:
            return shape
        return replace(shape, conversions=self._conversions_of(self.originals.get(cls, cls)))

    def _shape_without_own_conversions(self, info: Any, outer_records: tuple[object, ...]) -> Shape:
        """Return the kind and the parts of a type. The caller adds the conversions of the type's class."""
        is_record = hasattr(info, "fields")
        if is_record:
            return self._record_shape(info, (*outer_records, info))
        if isinstance(info, types.EnumType):
            shape = _enum_shape([member.value for member in info.cls])
            return replace(shape, members=_members(info.cls), flag_bits=_flag_bits(info.cls))
        if isinstance(info, types.LiteralType):
            return _enum_shape(info.values)
        if isinstance(info, types.UnionType):
            return Shape(UNION, self._numbered_parts(info.types, outer_records))
        if isinstance(info, types.TupleType):
            return Shape("tuple", self._numbered_parts(info.item_types, outer_records))
        return self._scalar_or_collection_shape(info, outer_records)

    def _conversions_of(self, cls: Any) -> dict[int, str]:
        """Return the name of the function that converts a class to each version.

        A parameterized class such as ``Box[int]`` also has the conversions of ``Box``. Raises ``TypeError``
        if the class lacks a conversion that one of its base classes has.
        """
        plain_class = _unparameterized(cls)
        conversions = self.conversions.get(plain_class, {}) | self.conversions.get(cls, {})
        self._check_base_conversions(plain_class, own_versions=conversions.keys())
        return conversions

    def _check_base_conversions(self, cls: Any, own_versions: Collection[int]) -> None:
        """Raise ``TypeError`` if a base class has a conversion to a version for which ``cls`` has none.

        Conversions are not inherited, so the inherited attributes would silently keep their old form.
        """
        for base in cls.__mro__[1:]:
            for version, function in self.conversions.get(base, {}).items():
                if version not in own_versions:
                    raise TypeError(
                        f"{function} converts {base.__name__}, but not its subclass {cls.__name__}: add "
                        f"@tercet.convert({cls.__name__}, to_version={version}) to it or to another method"
                    )

    def _record_shape(self, info: Any, outer_records: tuple[object, ...]) -> Shape:
        """Return the shape of a record, which may also be a NamedTuple.

        Args:
            info: The class, as ``msgspec.inspect`` describes it.
            outer_records: That description and those of the enclosing records, to detect a recursive type.
        """
        is_array = isinstance(info, types.NamedTupleType) or getattr(info, "array_like", False)
        record = record_of(self.originals.get(info.cls, info.cls))
        assert record is not None
        declared = {field.name: field for field in record.fields}
        is_model = self.includes_defaults and record.kind is RecordKind.PYDANTIC_MODEL
        parts = {}
        for position, field in enumerate(info.fields):
            stored_name = field.encode_name
            key = f"{position}:{stored_name}" if is_array else stored_name
            parts[key] = self._attribute_shape(field, record, declared[field.name], outer_records)
        if getattr(info, "tag", None) is None:
            return Shape("record", parts, is_array=is_array, is_model=is_model)
        # A tag tells the records of a union apart. As part of the kind, another tag makes it another type.
        kind = f"record({info.tag_field}={info.tag!r})"
        enum = tag_enum(self.originals.get(info.cls), info.tag_field)
        members = {} if enum is None else _members(enum)
        tag = (info.tag_field, info.tag)
        return Shape(kind, parts, tag=tag, is_array=is_array, members=members, is_model=is_model)

    def _attribute_shape(
        self, field: types.Field, record: Record, declared: RecordField, outer_records: tuple[object, ...]
    ) -> Shape:
        """Return the shape of one attribute of a record: that of its type, plus how it is declared.

        The record lists this shape under the attribute's stored name. So the shape has the name in Python
        only if that differs. ``outer_records`` serves to detect a recursive type.
        """
        is_stored_under_other_name = field.encode_name != field.name
        has_factory = self.includes_defaults and has_custom_factory(record, declared)
        includes_default = self.calls_factories if has_factory else self.includes_defaults
        return replace(
            self.shape(field.type, outer_records),
            is_optional=not field.required,
            attribute=field.name if is_stored_under_other_name else "",
            omitted=_omitted_value(field, record, declared),
            default=self._default(field) if includes_default else None,
            has_factory=has_factory,
        )

    def _default(self, field: types.Field) -> bytes | None:
        try:
            return _encoded_default(field)
        except Exception:  # a factory may run any code
            if self.skips_failing_defaults:
                return None
            raise

    def _numbered_parts(self, infos: Iterable[Any], outer_records: tuple[object, ...]) -> dict[str, Shape]:
        """Return the shapes of the members of a union or a tuple, with the keys "0", "1" and so on."""
        return {str(position): self.shape(info, outer_records) for position, info in enumerate(infos)}

    def _scalar_or_collection_shape(self, info: Any, outer_records: tuple[object, ...]) -> Shape:
        """Return the shape of a type such as ``int``, ``list[str]`` or ``dict[str, int]``.

        It is derived from the attributes of msgspec's description. ``IntType(ge=0)`` gets the kind
        "int(ge=0)", and ``ListType(item_type=...)`` gets the kind "list" and the part "item".
        """
        parts = {}
        constraints = []
        for attribute, value in asdict(info).items():
            name = attribute.removesuffix("_type")
            if isinstance(value, types.Type):
                parts[name] = self.shape(value, outer_records)
            elif value is not None and name != "cls":  # ``cls`` is a Python class, and not a constraint
                constraints.append(f"{name}={value}")
        if "key" in parts:
            # An item of a dict is found by its encoded key, so a later version must not change that encoding.
            parts["key"] = _as_key_shape(parts["key"])
        kind = type(info).__name__.removesuffix("Type").lower()
        if constraints:
            kind += f"({', '.join(constraints)})"
        return Shape(kind, parts)


def _enum_shape(values: Iterable[object]) -> Shape:
    """Return the shape of an enum or a ``Literal``. Its parts are optional, so that values can be added."""
    return Shape("enum", {repr(value): Shape("value", is_optional=True) for value in values})


def _members(enum: type[Enum]) -> dict[str, str]:
    return {name: repr(member.value) for name, member in enum.__members__.items()}


def _flag_bits(enum: Any) -> int:
    if not issubclass(enum, Flag):
        return 0
    if enum._boundary_ is KEEP:  # as in an ``IntFlag``, a value may have bits without a name
        return _STORABLE_BITS
    bits = 0
    for member in enum.__members__.values():
        bits |= member.value
    return bits & _STORABLE_BITS


def _unparameterized(cls: Any) -> Any:
    """Return ``Box`` for ``Box[int]``, also if it is a Pydantic model. Return any other class unchanged."""
    origin = get_origin(cls)
    if origin is None:
        origin = getattr(cls, "__pydantic_generic_metadata__", {}).get("origin")
    return cls if origin is None else origin


def _encoded_default(field: types.Field) -> bytes | None:
    """Return the default of an attribute in msgpack; None if it has none. This may call its factory."""
    has_factory = field.default_factory is not msgspec.NODEFAULT
    return encode_default(field.name, field.default_factory() if has_factory else field.default)


def _omitted_value(field: types.Field, record: Record, declared: RecordField) -> bytes | None:
    """Return ``Shape.omitted``. Of the defaults from factories, msgspec omits only an empty collection."""
    if not record.omits_defaults:
        if declared.default is msgspec.UNSET:
            return OMITTED_UNSET
        return b"" if allows_unset(declared.type) else None
    is_empty = field.default_factory in (list, set, dict)
    with suppress(TypeError):  # there is no default, or only an invalid one
        return _encode_sorted(field.default_factory() if is_empty else field.default)
    return b""


def encode_default(name: str, value: Any) -> bytes | None:
    """Return ``Shape.default`` for the default of an attribute or a parameter. May raise ``TypeError``."""
    if value is msgspec.NODEFAULT or value is msgspec.UNSET:
        return None
    fill_defaults(value)
    return preserve_offsets(
        value, _encode_without_marks(value), f"the default of {name}", _encode_without_marks
    )


# ---- plain data


class _HashableRecord(dict[Any, Any]):
    """A record that is the key of a dict."""

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(tuple(self.items()))


def as_plain(data: bytes) -> Any:
    """Decode msgpack without a type, even if a record is the key of a dict in it."""
    try:
        return _decode_untyped(data)
    except (TypeError, msgspec.DecodeError):
        if not _is_array(data) and not _is_map(data):
            raise
    # A record that is a key makes msgspec fail, because it becomes a dict, which is not hashable. So decode
    # the elements of the container one by one.
    if _is_array(data):
        return [as_plain(bytes(element)) for element in _split_array(data)]
    return _map_as_plain(data)


def _map_as_plain(data: bytes) -> dict[Any, Any]:
    """Decode a msgpack map one element at a time, so that its keys may be records."""
    keys_and_values = [as_plain(bytes(element)) for element in _split_array(_map_as_array(data))]
    keys = [_hashable(key) for key in keys_and_values[0::2]]
    values = keys_and_values[1::2]
    return dict(zip(keys, values, strict=True))


def _is_array(msgpack: bytes) -> bool:
    return msgpack[0] in _FIXARRAYS or msgpack[0] in (_ARRAY_16, _ARRAY_32)


def _is_map(msgpack: bytes) -> bool:
    return msgpack[0] in _FIXMAPS or msgpack[0] in (_MAP_16, _MAP_32)


def _map_as_array(data: bytes) -> bytes:
    """Replace the header of a msgpack map, so that it is an array of alternating keys and values."""
    if data[0] in _FIXMAPS:
        pair_count = data[0] - _FIXMAPS.start
        header_bytes = 1
    else:
        # The first byte is followed by the number of pairs, in 2 or 4 bytes.
        header_bytes = 3 if data[0] == _MAP_16 else 5
        pair_count = int.from_bytes(data[1:header_bytes])
    array_header = bytes([_ARRAY_32]) + (2 * pair_count).to_bytes(4)
    return array_header + data[header_bytes:]


def _hashable(key: Any) -> Any:
    """Return plain data in a form that can be the key of a dict, and that has the same encoding."""
    if isinstance(key, dict):
        return _HashableRecord({name: _hashable(value) for name, value in key.items()})
    if isinstance(key, list):
        return tuple(_hashable(element) for element in key)
    return key


def resolve_shape(shape: Shape, data: Any, enclosing: EnclosingRecords) -> tuple[Shape, EnclosingRecords]:
    """Return the actual shape of plain ``data``, and the records that enclose that shape.

    A recursive reference resolves to the enclosing record that it refers to, and a union to the alternative
    that ``data`` has. Any other shape resolves to itself.

    Args:
        enclosing: The shapes of the records that enclose ``data``, outermost first.
    """
    if shape.is_recursive_reference:
        target_index = -shape.levels
        return enclosing[target_index], enclosing[:target_index]
    if shape.kind == UNION:
        return _resolve_union(shape, data, enclosing)
    return shape, enclosing


def _resolve_union(union: Shape, data: Any, enclosing: EnclosingRecords) -> tuple[Shape, EnclosingRecords]:
    """Return the alternative of a union to which ``data``, a value decoded without its type, belongs.

    ``enclosing`` has the shapes of the records around the value, to which a recursive type may refer. The
    second result is the same for the chosen alternative.
    """
    convertible_alternatives = []  # those for which the user has written a conversion
    for part in union.parts.values():
        alternative, its_enclosing = resolve_shape(part, data, enclosing)
        if _matches_alternative(alternative, data):
            return alternative, its_enclosing
        if alternative.conversions:
            convertible_alternatives.append((alternative, its_enclosing))
    # No alternative matches, so the value is in an earlier form that has yet to be converted. If only one
    # alternative has conversions, the value must belong to it.
    if len(convertible_alternatives) == 1:
        return convertible_alternatives[0]
    # Otherwise the alternative is unknown. This shape has no parts, so a traversal leaves the value as it is.
    return Shape("any"), enclosing


def _matches_alternative(shape: Shape, data: Any) -> bool:
    """Return whether plain ``data`` belongs to the alternative ``shape`` of a union.

    Except for enums and records, it suffices to compare the form: "dict", "list", "number", "bool", "none",
    or "text" for anything else. msgspec allows only one such alternative per form.
    """
    kind, _, _constraints = shape.kind.partition("(")  # as in "int(ge=0)"
    if shape.flag_bits:
        return type(data) is int  # a combination of members is not among the parts
    if kind == "enum":
        return repr(data) in shape.parts  # the parts of an enum are named by the ``repr`` of its values
    if kind == "record":
        return _matches_record(shape, data)
    return _FORM_OF_TYPE.get(type(data), "text") == _FORM_OF_KIND.get(kind, "text")


def _matches_record(record: Shape, data: Any) -> bool:
    """Return whether plain ``data`` is stored as ``record`` is, as a list or a dict, and has its tag."""
    stored_type: type = list if record.is_array else dict
    has_stored_type = type(data) is stored_type
    if not has_stored_type:
        return False
    if record.tag is None:
        return True
    tag_attribute, tag_value = record.tag
    if record.is_array:
        return bool(data[:1] == [tag_value])  # the tag is the first element
    return bool(data.get(tag_attribute) == tag_value)


def children_to_visit(shape: Shape, data: Any) -> list[tuple[Any, Shape]]:
    """Return the elements or attributes of plain ``data`` that a recursive traversal must visit.

    Each is a pair of its key or index in ``data``, and its shape.
    """
    parts_to_visit = {key: part for key, part in shape.parts.items() if _needs_visit(part)}
    # The parts of an enum are its allowed values, not components of ``data``.
    if not parts_to_visit or shape.kind == "enum":
        return []
    if isinstance(data, dict):
        return _children_of_dict(shape, parts_to_visit, data)
    if isinstance(data, list):
        return _children_of_list(shape, parts_to_visit, data)
    return []


def _needs_visit(shape: Shape) -> bool:
    """Return whether a value may contain other values or have a conversion, unlike a number or a string."""
    return bool(shape.parts or shape.conversions) or shape.is_recursive_reference


def _children_of_dict(
    shape: Shape, parts_to_visit: dict[str, Shape], data: dict[Any, Any]
) -> list[tuple[Any, Shape]]:
    """Return the key and the shape of each value to visit in a dict, or in a record that is stored as one.

    Args:
        parts_to_visit: A subset of ``shape.parts``.
    """
    if shape.is_record:
        by_name = [(shape.part_name(key), part) for key, part in parts_to_visit.items()]
        return [(name, part) for name, part in by_name if name in data]
    # All values of a dict share one shape. Its keys are never converted, so they are not visited.
    if "value" in parts_to_visit:
        return [(key, parts_to_visit["value"]) for key in data]
    return []


def _children_of_list(
    shape: Shape, parts_to_visit: dict[str, Shape], data: list[Any]
) -> list[tuple[Any, Shape]]:
    """Return the index and the shape of each element to visit in a value that is stored as a list.

    The value is a list, a set, a tuple, or a record whose attributes are stored by position (``is_array``).

    Args:
        parts_to_visit: A subset of ``shape.parts``. The keys of a tuple or a record start with a
            position, as in "0" or "1:name". A list or a set has only the key "item".
    """
    has_shape_per_position = shape.is_array or shape.kind == "tuple"
    if has_shape_per_position:
        first_index = 1 if shape.tag else 0  # in a union, a record starts with a tag that names its class
        by_index = [(first_index + _position_in(key), part) for key, part in parts_to_visit.items()]
        # An older value may lack the last attributes.
        return [(index, part) for index, part in by_index if index < len(data)]
    # All elements of a list or a set share one shape.
    if "item" in parts_to_visit:
        return [(index, parts_to_visit["item"]) for index in range(len(data))]
    return []


def _position_in(part_key: str) -> int:
    """Return the position in a key of ``Shape.parts``: "POSITION:NAME" in a record, "POSITION" in a tuple."""
    position, _, _name = part_key.partition(":")
    return int(position)
