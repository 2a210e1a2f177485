"""Read values that an earlier class wrote, and keep the attributes that the active class does not have.

Each value of a field starts with its stamp. The stamp 0 takes no bytes, so a field whose type has never
changed is plain msgpack.

A value needs each migration whose stamp is above its own. Functions that walk plain data along a shape pass
on ``enclosing``, the shapes of the enclosing records, which ``resolve_shape`` needs for a recursive type.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from ...values.call_types import present_names
from ...values.codec import Codec, StoredModels, check_times, encode, preserve_offsets, to_json
from ...values.sender_values import keeping_large_integers
from ...values.shape import EnclosingRecords, Shape, as_plain, children_to_visit, resolve_shape
from ...values.unknown_attributes import Typed
from ...values.unset_fields import UNSET_KEY, mark_unset, unset_names
from .converted_marks import UnmarkedCopy, is_default
from .schema import Migration, Stored

_STAMP_MARKER: Final = b"\xc1"  # precedes a stamp; msgpack never uses this byte
_STAMP_BYTES: Final = 4
_PREFIX_BYTES: Final = len(_STAMP_MARKER) + _STAMP_BYTES
#: The ``enclosing`` of a whole value, which no record encloses.
_TOP_LEVEL: Final[EnclosingRecords] = ()

#: The conversions of a class, by name.
ConversionsByName: TypeAlias = Mapping[str, Callable[[Any], Any]]


class _StoredForm(NamedTuple):
    """A record that a call has read from a field with hidden attributes."""

    record: Any  # this reference keeps the ``id`` of the record from being reused
    plain: Any  # the plain data from which it was decoded, with the hidden attributes


#: The records that the running call has read, by ``id``.
StoredForms: TypeAlias = dict[int, _StoredForm]


def stamp_prefix(stamp: int) -> bytes:
    """Return what precedes the msgpack of a value with this stamp, which is 0 to 2**32 - 1."""
    if stamp == 0:
        return b""
    return _STAMP_MARKER + stamp.to_bytes(_STAMP_BYTES)


def split_stamp(row: bytes) -> tuple[int, bytes]:
    """Split a stored value into its stamp and its msgpack.

    The stamp counts the migrations that the value has had. A stamp of 0 is not stored.
    """
    if not row.startswith(_STAMP_MARKER):
        return 0, row
    stamp = int.from_bytes(row[len(_STAMP_MARKER) : _PREFIX_BYTES])
    return stamp, row[_PREFIX_BYTES:]


class Converter:
    """Applies migrations to plain data.

    Args:
        is_json: The values are stored as JSON, not as msgpack.
    """

    def __init__(
        self, migrations: Sequence[Migration], functions: ConversionsByName, *, is_json: bool = False
    ) -> None:
        self._functions = functions
        self._encode = to_json if is_json else encode
        self._decode: Callable[[bytes], Any] = msgspec.json.decode if is_json else as_plain
        #: Each migration, with the versions to which it converts in ascending order. A migration can have
        #: several, because a deployment may skip versions.
        self._migrations_with_versions = [
            (migration, migration.shape.conversion_versions()) for migration in migrations
        ]
        self._is_json = is_json

    def apply(self, stamp: int, data: Any) -> Any:
        """Bring the stored value ``data`` up to date with all later deployments, and return it.

        The migrations have increasing stamps, and the value has had those up to ``stamp``. A migration runs
        its conversions, and then adds the defaults that the class had in that deployment. So the result is
        the same even if a later class has other defaults.

        ``data`` may be changed in place. Raises ``TypeError`` if a conversion fails.
        """
        for migration, versions in self._migrations_with_versions:
            has_had_migration = stamp >= migration.stamp
            if has_had_migration:
                continue
            for version in versions:
                data = self._convert(migration.shape, data, version, enclosing=_TOP_LEVEL)
            if not self._is_json:  # the migrations of events and timers, which are JSON, have no defaults
                _normalize_records(migration.shape, data, enclosing=_TOP_LEVEL)
        return data

    def _convert(self, shape: Shape, data: Any, version: int, enclosing: EnclosingRecords) -> Any:
        """Convert plain ``data`` to ``version``, and return the result.

        The conversion of the value itself runs first, if it has one, and then those of its elements or
        attributes. ``enclosing`` has the shapes of the records around it, to which a recursive type refers.
        """
        shape, enclosing = resolve_shape(shape, data, enclosing)
        function_name = shape.conversions.get(version)
        if function_name:
            data = self._run_conversion(function_name, Typed(shape, enclosing), data, version)
        if shape.is_record:
            enclosing = (*enclosing, shape)
        for key, part in children_to_visit(shape, data):
            data[key] = self._convert(part, data[key], version, enclosing)
        return data

    def _run_conversion(self, function_name: str, typed: Typed, data: Any, version: int) -> Any:
        """Call a user's conversion on one value, and return the new value as plain data.

        Raises ``TypeError`` if the conversion fails or would lose data.
        """
        what = f"the conversion {function_name} to version {version}"
        old_attributes = data if isinstance(data, dict) else {}
        argument = UnmarkedCopy(data, version)
        try:
            returned = self._functions[function_name](argument.data)
            converted = self._as_if_stored(returned)
        except Exception as problem:
            raise TypeError(f"{what} {self._describe_exception(problem)}") from problem
        if converted is None:
            raise TypeError(f"{what} returned None")
        loss = _describe_data_loss(typed.shape, old_attributes, converted, version)
        if loss:
            raise TypeError(f"{what} {loss}")
        argument.restore_marks(returned, converted, typed)
        _add_missing_tag(typed.shape, converted)
        return converted

    def _as_if_stored(self, value: Any) -> Any:
        """Encode and decode the result of a conversion.

        The next conversion then receives the same plain data, whether or not the value was stored in between.
        """
        data = self._encode(value)
        if self._is_json:
            check_times(value, "its result")
        else:
            data = preserve_offsets(value, data, "its result")
        return self._decode(data)

    def _describe_exception(self, problem: Exception) -> str:
        """Return the end of the message for an exception of a conversion, with a hint if one applies."""
        text = f"raised {type(problem).__name__}: {problem}"
        # An old event or timer lacks the attributes that its class has gained since, so ``old[name]`` can
        # fail. The value of a field would have received their defaults.
        is_event_or_timer = self._is_json  # only these are stored as JSON
        if is_event_or_timer and isinstance(problem, KeyError):
            text += f". If it was added after this was written, use old.get({problem}, DEFAULT)"
        return text


def _add_missing_tag(shape: Shape, converted: Any) -> None:
    """Add its tag to a converted record. A conversion need not return it, but decoding a union needs it."""
    if shape.tag and isinstance(converted, dict):
        tag_attribute, tag_value = shape.tag
        converted.setdefault(tag_attribute, tag_value)


def _describe_data_loss(shape: Shape, old: dict[str, Any], new: Any, version: int) -> str:
    """Describe how the conversion of a record from ``old`` to ``new`` loses data; "" if it does not.

    An attribute that the conversion omits would silently get its default. That is a loss if ``old`` had
    another value for it, or if the conversion seems to have misspelled its name.

    Args:
        shape: The record as the class declares it now.
        version: The version to which the conversion converts.
    """
    has_named_attributes = shape.is_record and not shape.is_array and isinstance(new, dict)
    if not has_named_attributes:
        return ""
    omitted_names = [name for name in shape.parts if name not in new]
    if not omitted_names:
        return ""
    is_last_conversion = version == max(shape.conversions)
    for name in omitted_names:
        had_own_value = name in old and not is_default(old[name], attribute=shape.parts[name])
        if had_own_value:
            advice = "" if is_last_conversion else ". Return it even if a later conversion replaces it"
            return f"does not return the attribute {name}, whose value would be lost{advice}"

    # A new name that the class does not declare is probably a misspelling of an omitted one. This holds only
    # for the last conversion: an earlier one returns the names of its own version, which may differ.
    invented_names = [name for name in _unknown_attributes(shape, new) if name not in old]
    if is_last_conversion and invented_names:
        return f"returns the unknown attribute {invented_names[0]}, but not {omitted_names[0]}"
    return ""


def _unknown_attributes(shape: Shape, record: dict[str, Any]) -> list[str]:
    """Return the keys of a record other than the attributes of its shape, its tag and its mark."""
    expected = {*shape.parts, UNSET_KEY}
    if shape.tag:
        tag_attribute, _ = shape.tag
        expected.add(tag_attribute)
    return [name for name in record if name not in expected]


def _normalize_records(shape: Shape, data: Any, enclosing: EnclosingRecords) -> None:
    """Give each record in plain ``data`` exactly the attributes of its shape, in place.

    The effect is as if the class of that shape had decoded the value and stored it again.
    """
    shape, enclosing = resolve_shape(shape, data, enclosing)
    if shape.is_record:
        enclosing = (*enclosing, shape)
        # A record is stored either as a dict or as an array. If a conversion has returned the other form, the
        # record is left as it is.
        if isinstance(data, dict) and not shape.is_array:
            _normalize_dict_record(shape, data)
        elif isinstance(data, list) and shape.is_array:
            _normalize_array_record(shape, data)
    for key, part in children_to_visit(shape, data):
        _normalize_records(part, data[key], enclosing)


def _normalize_dict_record(shape: Shape, record: dict[str, Any]) -> None:
    """Delete the unknown attributes of a record, and add the defaults of those that it lacks.

    Raises ``TypeError`` if an attribute seems to have been renamed, because deleting it would lose its value.
    """
    if record.keys() == shape.parts.keys():
        return
    _reject_unconverted_rename(shape, record)
    for name in _unknown_attributes(shape, record):
        del record[name]
    for name, part in shape.parts.items():
        # ``default`` is encoded, so None means that the attribute has no default.
        if part.default is not None and name not in record:
            record[name] = as_plain(part.default)
            if shape.is_model:
                mark_unset(record, [name])


def _reject_unconverted_rename(shape: Shape, record: dict[str, Any]) -> None:
    """Raise ``TypeError`` if a record seems to have a renamed attribute, but its class has no conversion.

    The sign of a rename is that the record has an unknown attribute and also lacks a declared one. Usually
    the deployment of such a class is rejected. But if ``Order`` has a conversion, the deployment trusts it
    and does not check the records inside ``Order``. A rename in one of those is first noticed here.
    """
    unknown = _unknown_attributes(shape, record)
    missing = shape.parts.keys() - record.keys()
    if unknown and missing and not shape.conversions:
        raise TypeError(
            f"a nested record has the attribute {unknown[0]}, but not {min(missing)}: rename or remove "
            "it in the conversion of the enclosing class"
        )


def _normalize_array_record(shape: Shape, record: list[Any]) -> None:
    """Complete a record that is stored as an array: append the defaults of the attributes that it lacks."""
    attribute_count = len(record)
    if shape.tag:
        attribute_count -= 1  # the first element is the tag
    missing = list(shape.parts.values())[attribute_count:]
    for part in missing:
        # A default is stored as bytes, even if its value is None. So None means that there is no default.
        if part.default is None:
            # Stop here, because the later attributes would land at the wrong positions.
            break
        record.append(as_plain(part.default))


def needs_conversion(migrations: Sequence[Migration], name: str, writer_version: int) -> bool:
    """Return whether a stored event or timer still needs one of ``migrations``.

    Args:
        migrations: Those of all events or of all timers.
        name: The name of the event's class, or of the timer's command.
        writer_version: The version of the state machine that wrote the event or the timer.
    """
    for migration in migrations:
        deployed_version = migration.stamp
        converted_names = migration.shape.parts  # of event classes or commands
        if writer_version < deployed_version and name in converted_names:
            return True
    return False


def convert_json(
    migrations: Sequence[Migration],
    functions: ConversionsByName,
    name: str,
    writer_version: int,
    stored_json: str,
) -> str:
    """Return the JSON of an event, or of the arguments of a timer, in the form of the active class.

    Args:
        migrations: Those of all events or of all timers. The stamp of each is the deployed version, and its
            ``shape.parts`` has an entry for each name that it converts.
        name: The name of the event's class, or of the timer's command.
        writer_version: The version of the class that wrote the JSON. Only later migrations are applied.

    Raises:
        TypeError: A conversion has failed.
    """
    data = msgspec.json.decode(stored_json or "[]")  # an empty text means that there are no arguments
    for migration in migrations:
        shape = migration.shape.parts.get(name)
        if shape is not None and writer_version < migration.stamp:
            converter = Converter([Migration(migration.stamp, shape)], functions, is_json=True)
            data = converter.apply(writer_version, with_present_names(data, shape))
    return to_json(data).decode()


def with_present_names(arguments: Any, shape: Shape) -> Any:
    """Return the plain arguments of a timer with the names that the parameters in ``shape`` have now."""
    if not isinstance(arguments, dict):
        return arguments
    new_names = present_names(shape.parts_by_name())
    return {new_names.get(name, name): value for name, value in arguments.items()}


class StampedCodec(Codec):
    """The codec of a field whose type has changed.

    It converts old values when it decodes them, and stamps the values that it encodes. It also carries
    hidden attributes, which the active class lacks, from a decoded value over to its next encoding.
    """

    __slots__ = (
        "_base",
        "_converter",
        "_has_hidden_attributes",
        "_shape",
        "_stamp_prefix",
        "_stored_forms",
    )

    def __init__(
        self, base: Codec, stored: Stored, functions: ConversionsByName, stored_forms: StoredForms
    ) -> None:
        """Wrap the codec of a field, so that it can read the values of earlier classes.

        Args:
            base: The codec of the type that the class declares.
            stored: The field's stored type, and the migrations that its old values may need.
            functions: The user's conversions, by name.
            stored_forms: Remembers the data from which the running call has decoded each record, so that
                attributes which this class lacks (hidden ones) are written back. All fields share it, because
                a call may move a record from one to another.
        """
        # ``Codec.__init__`` is not called, because ``base`` does the work. Set only its public attributes.
        self.name = base.name
        self.primitive_type = None  # not even a primitive value is stored as plain msgpack
        self.decode = self._decode
        self.has_models = base.has_models
        self.annotation = base.annotation

        #: The codec of the declared type. An earlier class may have had an ``int`` in place of a ``float``.
        self._base = base.with_decoder(keeping_large_integers(base.decode, base.annotation))
        self._shape = stored.shape.row_shape
        self._has_hidden_attributes = any(part.is_hidden for part in self._shape.nested())
        #: The start of a row that has had all migrations.
        self._stamp_prefix = stamp_prefix(stored.stamp)
        self._converter = Converter(stored.migrations, functions)
        self._stored_forms = stored_forms

    def is_current(self, row: bytes) -> bool:
        """Return whether a stored value needs no migration."""
        return row.startswith(self._stamp_prefix)

    def _to_current_plain_data(self, row: bytes) -> Any:
        """Return a stored value as plain data in its current form, with its hidden attributes."""
        stamp, body = split_stamp(row)
        return self._converter.apply(stamp, as_plain(body))

    def _decode(self, row: bytes) -> Any:
        """Return a stored value as the declared type. Convert it first if an earlier class wrote it."""
        if self._has_hidden_attributes:  # stored values have attributes that the active class lacks
            return self._decode_with_hidden_attributes(row)
        # A stored value starts with a stamp, which tells which conversions it has had.
        needs_no_conversion = row.startswith(self._stamp_prefix)
        if needs_no_conversion:
            return self._base.decode(row[len(self._stamp_prefix) :])
        return self._to_declared_type(self._to_current_plain_data(row))

    def _decode_with_hidden_attributes(self, row: bytes) -> Any:
        """Return a stored value as the declared type, and remember its hidden attributes for ``encode``.

        A hidden attribute must survive when the call writes the value back.
        """
        with_hidden = self._to_current_plain_data(row)
        # The class may forbid unknown attributes, so it gets a copy without the hidden ones.
        without_hidden = _copy_plain_data(with_hidden)
        _remove_hidden_attributes(self._shape, without_hidden, enclosing=_TOP_LEVEL)
        value = self._to_declared_type(without_hidden)
        # Link each record in ``value`` to its part of ``with_hidden``, where ``encode`` finds attributes.
        self._remember_stored_forms(self._shape, with_hidden, value, enclosing=_TOP_LEVEL)
        return value

    def _to_declared_type(self, plain: Any) -> Any:
        """Turn plain data into the declared type. The base codec reads only bytes, so encode it first."""
        return self._base.decode(encode(plain))

    def encode(self, value: Any, previous: bytes | None = None) -> bytes:
        """Encode a value with the current stamp, and with the hidden attributes that its records had.

        Args:
            previous: The stored row that the value replaces; None if there is none. A record that the call
                has created takes its hidden attributes from the record at the same place in this row.
        """
        encoded = self._base.encode(value)
        if not self._has_hidden_attributes:
            return self._stamp_prefix + encoded
        # The class knows nothing of the hidden attributes, so add them to the plain form of its encoding.
        new_plain = as_plain(encoded)
        old_plain = None if previous is None else self._read_replaced_row(previous)
        self._restore_hidden_attributes(self._shape, new_plain, value, old_plain, enclosing=_TOP_LEVEL)
        return self._stamp_prefix + encode(new_plain)

    def _read_replaced_row(self, row: bytes) -> Any:
        """Return a row that is being overwritten as plain data; None if its conversion fails.

        Raising instead would keep the user from repairing the row by overwriting it.
        """
        try:
            return self._to_current_plain_data(row)
        except TypeError:
            return None

    def has_untyped_datetime(self, value: Any) -> bool:
        return self._base.has_untyped_datetime(value)

    def check_encoding(self, value: Any, data: bytes, stored_models: StoredModels | None) -> None:
        """Raise ``TypeError`` unless ``data``, the encoding of ``value``, decodes to ``value``."""
        # The base codec does the check, but it knows only the declared type, and ``data`` has two additions.
        # The stamp is a prefix, which can be cut off. Hidden attributes are inside the records. To remove
        # those, the value must be encoded again.
        if self._has_hidden_attributes:
            base_encoding = self._base.encode(value)
        else:
            base_encoding = data[len(self._stamp_prefix) :]
        self._base.check_encoding(value, base_encoding, stored_models)

    def _remember_stored_forms(
        self, shape: Shape, plain: Any, typed: Any, enclosing: EnclosingRecords
    ) -> None:
        """Remember the data from which each record (such as a dataclass) in ``typed`` was decoded.

        The data may have attributes that the active class lacks, as after a rollback. Decoding drops them, so
        ``encode`` takes them from ``_stored_forms`` when the record is written again.

        Args:
            shape: The structure of the value's type.
            plain, typed: The same stored value twice: as plain dicts and lists, and as its declared type.
            enclosing: The shapes of the records around the value, to which a recursive type may refer.
        """
        shape, enclosing = resolve_shape(shape, plain, enclosing)
        if shape.is_record:
            enclosing = (*enclosing, shape)
            self._stored_forms[id(typed)] = _StoredForm(record=typed, plain=plain)
        for child in _typed_children(shape, plain, typed):
            self._remember_stored_forms(child.shape, plain[child.key], child.value, enclosing)

    def _restore_hidden_attributes(
        self, shape: Shape, new_plain: Any, new_typed: Any, old_plain: Any, enclosing: EnclosingRecords
    ) -> None:
        """Add the hidden attributes to each record in a value that is about to be stored.

        A record that the call has read gets its own hidden attributes back. A new record inherits those of
        the stored record that it replaces. This walks the new value in two forms, together with the old one.

        Args:
            new_plain: The new value as plain data. It receives the hidden attributes in place.
            new_typed: The new value as its declared type. Its objects tell which records the call has read.
            old_plain: The old value that it overwrites, as plain data; None if there is none.
            enclosing: The shapes of the records around the value, to which a recursive type refers.
        """
        shape, enclosing = resolve_shape(shape, new_plain, enclosing)
        inherited_from = self._source_of_hidden_attributes(shape, new_plain, new_typed, old_plain)
        if shape.is_record:
            enclosing = (*enclosing, shape)
            if isinstance(new_plain, dict):  # a record that is stored as an array has no hidden attributes
                _copy_hidden_attributes(shape, source=inherited_from, target=new_plain)

        # Continue with each element or attribute, paired with the one that it overwrites.
        typed_children = _typed_children(shape, new_plain, new_typed)
        replaced_children = self._replaced_children_by_key(inherited_from, new_plain, typed_children)
        for child in typed_children:
            replaced_child = replaced_children.get(child.key)
            self._restore_hidden_attributes(
                child.shape, new_plain[child.key], child.value, replaced_child, enclosing
            )

    def _source_of_hidden_attributes(
        self, shape: Shape, new_plain: Any, new_typed: Any, old_plain: Any
    ) -> Any:
        """Return the stored data from which a value inherits hidden attributes; None if there is none.

        A write must keep the hidden attributes. A record that the call has read keeps its own hidden
        attributes, even if the call has moved it. Any other value inherits those of the value that it
        overwrites.

        Args:
            new_plain: The value to write, as plain dicts and lists.
            new_typed: The same value as its declared type.
            old_plain: The stored plain data that it overwrites; None if there is none.
        """
        was_read_by_call = shape.is_record and id(new_typed) in self._stored_forms
        if was_read_by_call:
            return self._stored_forms[id(new_typed)].plain
        if type(old_plain) is type(new_plain):  # a dict cannot inherit from a list, for example
            return old_plain
        return None

    def _replaced_children_by_key(
        self, old_plain: Any, new_plain: Any, new_children: list[_TypedChild]
    ) -> dict[Any, Any]:
        """Match the elements or attributes of a new value with those of the stored value that it overwrites.

        Return the children of ``old_plain``, each under the key or index of the new child that replaces it.
        The new child then inherits the stored attributes that the class lacks. The result is empty if the
        children cannot be matched.

        Args:
            old_plain, new_plain: The stored value and its replacement, both as plain data.
            new_children: The elements or attributes of ``new_plain``.
        """
        if isinstance(old_plain, dict):
            return old_plain  # a child replaces the one with the same key
        if not isinstance(old_plain, list):
            return {}
        # In a list, an index identifies an element only if none was added, removed or moved.
        if len(old_plain) != len(new_plain) or self._has_moved_record(new_children, old_plain):
            return {}
        return dict(enumerate(old_plain))

    def _has_moved_record(self, new_elements: list[_TypedChild], stored_list: list[Any]) -> bool:
        """Return whether a call has moved a record to another index of a list.

        Args:
            new_elements: The elements of the list after the call. The ``key`` of each is its index.
            stored_list: The list before the call, as plain data. It must have the same length.
        """
        for element in new_elements:
            # Look up the stored data from which this object was decoded.
            stored_form = self._stored_forms.get(id(element.value))
            if stored_form is None:  # the call has created this element, or it is not a record
                continue
            was_at_this_index = _is_same_plain_data(stored_form.plain, stored_list[element.key])
            if not was_at_this_index:
                return True
        return False


def _is_same_plain_data(first: Any, second: Any) -> bool:
    """Return whether two values are equal. NaN differs from itself, but its encodings are equal."""
    return first == second or encode(first) == encode(second)


def _copy_hidden_attributes(shape: Shape, source: dict[str, Any] | None, target: dict[str, Any]) -> None:
    """Set each hidden attribute of a record to its value in ``source``, or else to its default."""
    for name, part in shape.parts.items():
        if not part.is_hidden:
            continue
        if source and name in source:
            target[name] = source[name]
        # The default is stored as msgpack, so None means that there is none. The attribute is then left out.
        elif part.default is not None:
            target[name] = as_plain(part.default)
        was_set = source and name in source and name not in unset_names(source)
        if shape.is_model and not was_set:
            mark_unset(target, [name])


class _TypedChild(NamedTuple):
    """A part of a value that exists both as plain data and as its declared type."""

    key: Any  # its key or index in the plain data
    shape: Shape
    value: Any  # the part as its declared type


def _typed_children(shape: Shape, plain: Any, typed: Any) -> list[_TypedChild]:
    """Pair each element or attribute of ``plain`` with the same one in ``typed``. Omit hidden ones.

    Args:
        plain, typed: The same value twice: as plain data, and decoded as its declared type.
    """
    visible = [(key, part) for key, part in children_to_visit(shape, plain) if not part.is_hidden]
    if not visible:
        return []
    if isinstance(typed, set | frozenset):
        return []  # the elements of a set have no position by which the two forms could be paired
    is_typed_dict = shape.is_record and isinstance(typed, dict)
    if is_typed_dict:
        return [_TypedChild(key, part, typed.get(key)) for key, part in visible]
    is_object = shape.is_record and not isinstance(typed, list | tuple)  # a NamedTuple is read by index
    if is_object:
        return _attributes_of_object(shape, visible, typed)
    if isinstance(typed, dict):
        values = _values_by_plain_key(plain, typed)
        return [_TypedChild(key, part, values[key]) for key, part in visible]
    return [_TypedChild(index, part, typed[index]) for index, part in visible]  # a list or a tuple


def _values_by_plain_key(plain: dict[Any, Any], typed: dict[Any, Any]) -> dict[Any, Any]:
    """Return the values of a decoded dict under the keys of its plain form.

    A key such as a date is a string in ``plain``, but an object in ``typed``. Both dicts have the same order.
    """
    return dict(zip(plain, typed.values(), strict=False))


def _attributes_of_object(
    shape: Shape, keys_and_shapes: list[tuple[Any, Shape]], record: Any
) -> list[_TypedChild]:
    """Return the key, the shape and the value of some attributes of a decoded record, such as a dataclass.

    Args:
        keys_and_shapes: For each attribute, its key or index in the plain form of the record, and its shape.
    """
    # In a record that is stored as an array, ``key`` is an index and does not tell the attribute's name. But
    # each ``part`` is one of the objects in ``shape.parts``, so its ``id`` leads to the name.
    stored_name_by_shape_id = {id(part): shape.part_name(name) for name, part in shape.parts.items()}
    attributes = []
    for key, part in keys_and_shapes:
        # ``attribute`` is set only if the name in Python differs from the stored one.
        python_name = part.attribute or stored_name_by_shape_id[id(part)]
        attributes.append(_TypedChild(key, part, getattr(record, python_name, None)))
    return attributes


def _copy_plain_data(data: Any) -> Any:
    """Return a deep copy of plain data, by encoding and decoding it."""
    return as_plain(encode(data))


def _remove_hidden_attributes(shape: Shape, data: Any, enclosing: EnclosingRecords) -> None:
    """Remove the hidden attributes from all records in plain ``data``, in place.

    An attribute is hidden if it is still stored, but the active class lacks it. ``enclosing`` has the shapes
    of the records around ``data``, to which a recursive type refers.
    """
    shape, enclosing = resolve_shape(shape, data, enclosing)
    if shape.is_record:
        enclosing = (*enclosing, shape)
        for name, part in shape.parts.items():
            if part.is_hidden:
                # ``data`` is a dict here, because a record that is stored as an array cannot have hidden
                # attributes.
                data.pop(name, None)
    for key, part in children_to_visit(shape, data):
        _remove_hidden_attributes(part, data[key], enclosing)
