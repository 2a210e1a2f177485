"""Read data as its sender means it, where the two sides agree on the names but not on every value.

The sender may omit an attribute whose default differs for the receiver, or send an ``int`` where the receiver
declares a ``float``. The sender of stored data is the class that has stored it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

from .codec import encode
from .large_integers import is_digits_of_float, is_rounded_by_float, with_large_integers
from .names import ANY, places
from .shape import OMITTED_UNSET, Shape, as_plain
from .type_rules import has_floats
from .unknown_attributes import Typed
from .unset_fields import UNSET_KEY, mark_unset

_NONE: Final = encode(None)
#: A short request could otherwise grow without limit, if each of its records omits a long default.
ADDED_BYTES_MAX: Final = 4 << 20
#: The bytes with which msgpack starts an integer of 64 bits.
_UINT_64: Final = 0xCF
_INT_64: Final = 0xD3


def as_sender_means(
    arguments: dict[str, Any],
    sender: Mapping[str, Shape],
    receiver: Mapping[str, Shape],
    read_default: Callable[[bytes], Any],
) -> bool:
    """Apply ``add_defaults_of_sender`` to plain ``arguments``, and return whether that has changed them.

    Args:
        sender, receiver: The parameters of each side, by the names in ``arguments``.

    Raises:
        ValueError: The receiver would round an integer, or replace ``UNSET`` with a default. Or the
            defaults exceed ``ADDED_BYTES_MAX``.
    """
    added_bytes = 0
    has_removed_mark = False
    for name in arguments.keys() & sender.keys() & receiver.keys():
        for part, sent, read in typed_parts(arguments[name], Typed(sender[name]), Typed(receiver[name])):
            if read.kind == "float" and is_rounded_by_float(part):
                raise ValueError(f"the argument {name} has the int {part}, which its float would round")
            if attribute := _replaced_unset_attribute(part, sent, read):
                raise ValueError(f"the argument {name} has UNSET for {attribute}, which has another default")
            if isinstance(part, dict):
                added_bytes += _add_defaults(part, _changed_defaults(sent, read), read, read_default)
            if added_bytes > ADDED_BYTES_MAX:
                raise ValueError(f"the arguments omit more than {ADDED_BYTES_MAX:,} bytes of other defaults")
            if sent.is_model and not read.is_model and isinstance(part, dict) and UNSET_KEY in part:
                del part[UNSET_KEY]
                has_removed_mark = True
    return bool(added_bytes) or has_removed_mark


def rounded_integer(arguments: dict[str, Any], parameters: Mapping[str, Shape]) -> int | None:
    """Return an integer in the plain JSON of a call by name that a parameter's ``float`` would change."""
    typed = Typed(Shape("record", dict(parameters)))
    for part, _, read in typed_parts(arguments, typed, typed):
        if read.kind == "float" and is_rounded_by_float(part) and not is_digits_of_float(part):
            return int(part)
    return None


def add_defaults_of_sender(data: Any, sender: Shape, receiver: Shape) -> None:
    """Give the records in plain msgpack ``data`` each omitted default that differs for the receiver."""
    for part, sent, read in typed_parts(data, Typed(sender), Typed(receiver)):
        if isinstance(part, dict):
            _add_defaults(part, _changed_stored_defaults(sent, read), read, as_plain)


def has_other_dataclass_defaults(stored: Shape, declared: Shape) -> bool:
    """Return whether a default has changed in a stored record that may omit it, as a model never does."""
    pairs = places(stored, declared)
    return any(_changed_stored_defaults(old, new) for old, new in pairs if not old.is_model)


def typed_parts(data: Any, sender: Typed, receiver: Typed) -> Iterator[tuple[Any, Shape, Shape]]:
    """Yield plain ``data`` and its parts at every level, each with the shapes that both sides have for it."""
    sender = sender.resolve(data)
    receiver = receiver.resolve(data)
    keys: Iterable[Any] = range(len(data)) if isinstance(data, list) else ()
    if isinstance(data, dict):  # the consumer may add keys, and remove the mark
        keys = [key for key in data if key != UNSET_KEY]
    yield data, sender.shape, receiver.shape
    for key in keys:
        sent = sender.part(key)
        read = receiver.part(key)
        if sent is not None and read is not None:
            yield from typed_parts(data[key], sent, read)


def _replaced_unset_attribute(data: Any, sent: Shape, read: Shape) -> str:
    """Return an attribute of a record that is ``UNSET`` for the sender, but would get a default; or ""."""
    for name, other in read.parts.items() if isinstance(data, dict) else ():
        is_unset = name not in data and sent.parts.get(name, ANY).omitted == OMITTED_UNSET
        if is_unset and other.default is not None:
            return name
    return ""


def _add_defaults(
    data: dict[Any, Any], defaults: Mapping[str, bytes], read: Shape, read_default: Callable[[bytes], Any]
) -> int:
    """Complete one record, and return the encoded size of the defaults that it has gained."""
    omitted = {name: default for name, default in defaults.items() if name not in data}
    data.update({name: read_default(default) for name, default in omitted.items()})
    if read.is_model:
        mark_unset(data, omitted)
    return sum(map(len, omitted.values()))


def _changed_defaults(sent: Shape, read: Shape) -> dict[str, bytes]:
    """Return the sender's fixed default for each attribute of a record that the receiver fills otherwise."""
    if not sent.is_record or sent.is_array:
        return {}
    changed = {}
    for name, other in read.parts.items():
        own = sent.parts.get(name)
        if own is None or own.default is None or own.has_factory:
            continue
        stays_absent = other.is_optional and other.default is None and not other.omitted  # a TypedDict
        if other.has_factory or (other.default != own.default and not stays_absent):
            changed[name] = own.default
    return changed


def _changed_stored_defaults(stored: Shape, read: Shape) -> dict[str, bytes]:
    """Like ``_changed_defaults``, but an old row may also lack an attribute that has a factory."""
    # A schema of 0.3 has one result of a factory as if it were a fixed default, and ``is_model`` nowhere.
    return {
        name: default
        for name, default in _changed_defaults(stored, read).items()
        if not read.parts[name].has_factory or stored.is_model or default == _NONE
    }


def keeping_large_integers(decode: Callable[[Any], Any], annotation: Any) -> Callable[[Any], Any]:
    """Return a msgpack decoder for a type that is like ``decode``, but rounds no integer."""
    if not has_floats(annotation):
        return decode

    def decode_exactly(encoded: Any) -> Any:
        value = decode(encoded)
        data = bytes(encoded)
        # These bytes also occur in floats. A value that has the same encoding again has lost nothing.
        if (_UINT_64 in data or _INT_64 in data) and encode(value) != data:
            return with_large_integers(value, as_plain(data))
        return value

    return decode_exactly
