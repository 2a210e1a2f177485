"""Take snapshots of the state that a program has exposed.

A snapshot is plain data. Comparing two runs none of the program's code and never raises, so it shows
whether a step has changed the state. ``state_copies`` makes the objects for an invariant from it.

A snapshot has no reference to a mutable object of the program. It would otherwise change with the program,
and would keep objects such as sockets open.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from hashlib import blake2b
from itertools import chain
from types import (
    BuiltinFunctionType,
    FunctionType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, Final

from .client_calls import ADDRESS
from .own_code import is_own_class

ATOMS: Final[frozenset[type]] = frozenset({int, float, str, bytes, bool, type(None)})
#: The modules of the standard library whose classes are immutable values.
_VALUE_MODULES: Final = ("datetime", "decimal", "fractions", "uuid", "ipaddress", "pathlib")
_PICKLE_PROTOCOL: Final = 4  # the last one that passes no buffers by reference


@dataclass(frozen=True)
class Opaque:
    """Stands for an object that cannot be copied, or for a reference back in a cycle."""

    class_name: str
    is_always_true: bool

    @classmethod
    def of(cls, value: object) -> Opaque:
        kind = type(value)
        return cls(kind.__name__, not hasattr(kind, "__bool__") and not hasattr(kind, "__len__"))

    def __repr__(self) -> str:
        return f"<{self.class_name}>"


@dataclass(frozen=True)
class RepeatedKey:
    """A key whose snapshot equals that of an earlier key of its set or dictionary."""

    snapshot: Any
    number: int

    def __repr__(self) -> str:
        return f"{self.snapshot!r}#{self.number}"


@dataclass(frozen=True)
class Reduced:
    """An object that compares by value, as the parts that ``__reduce_ex__`` returns for ``copy``."""

    parts: tuple[Any, ...]  # a function, its arguments, the state, the items of a list, and those of a dict
    opaque: Opaque  # stands for the object if the parts do not make one
    text: str = field(compare=False)

    def __hash__(self) -> int:
        return _hash_of(self.parts)

    def __repr__(self) -> str:
        return self.text


class Attributes(SimpleNamespace):
    """An object of the user's own class, as its attributes. A story shows their changes one by one."""

    __slots__ = ("__kind__",)
    __kind__: type

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Attributes) and (self.__kind__, vars(self)) == (other.__kind__, vars(other))

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:  # type: ignore[override]
        return _hash_of(vars(self))

    def __repr__(self) -> str:
        return format_fields(vars(self))


def format_fields(fields: Mapping[Any, Any]) -> str:
    return f"({', '.join(f'{name}={value!r}' for name, value in fields.items())})"


def digest_of(snapshot: object) -> int:
    """Return a number that equal snapshots share in all processes, unless a list holds a set or a mapping."""
    try:
        text = _ordered_text(snapshot)
    except ValueError:  # an integer has too many digits for a text
        return 0
    return int.from_bytes(blake2b(text.encode(errors="replace"), digest_size=7).digest())


def _ordered_text(snapshot: object) -> str:
    """Return a text that does not depend on the order of sets and dictionaries."""
    if isinstance(snapshot, Attributes):
        return snapshot.__kind__.__name__ + _ordered_text(vars(snapshot))
    if isinstance(snapshot, dict):
        items = [f"{key!r}:{_ordered_text(value)}" for key, value in snapshot.items()]
    elif isinstance(snapshot, set | frozenset):
        items = list(map(repr, snapshot))
    else:
        return repr(snapshot)  # a log is long, so it gets no Python loop
    return f"{{{','.join(sorted(items))}}}"


def has_fields(value: object) -> bool:
    """Return whether a value can be the whole state of a program."""
    is_collection = isinstance(value, list | set | deque) or type(value) is tuple
    return type(value) not in ATOMS and not is_collection


def compares_by_value(kind: Any) -> bool:
    return kind.__eq__ is not object.__eq__


def copy_if_flat(items: Collection[Any]) -> list[Any] | None:
    """Return a copy of items that are atoms, or tuples or dictionaries of atoms, and otherwise None.

    A log is copied at each step, so this looks at its entries without a Python loop.
    """
    kinds = set(map(type, items))
    if kinds <= ATOMS:
        return list(items)
    if all(issubclass(kind, tuple) for kind in kinds) and _are_atoms(chain.from_iterable(items)):
        return list(items)
    if kinds == {dict} and _are_atoms(chain.from_iterable(chain.from_iterable(map(dict.items, items)))):
        return list(map(dict, items))
    return None


class Snapshots:
    """Takes the snapshots of one run.

    Args:
        shared: Returns the class or the function that stands for a program's own one in snapshots.
    """

    def __init__(self, shared: Callable[[Any], Any]) -> None:
        self._shared = shared
        self._methods: dict[type, Callable[[Any], Any]] = {}
        self._slots: dict[type, list[str]] = {}
        #: By ``id``, each object in the current state and its snapshot, which is ``Opaque`` while it is made.
        self._taken: dict[int, tuple[object, Any]] = {}

    def fields(self, source: Any) -> dict[Any, Any]:
        """Return snapshots of the items of a dictionary, or of the public attributes of another object.

        Without a public attribute, all count. Otherwise the states of any two such objects would be equal.
        """
        fields = source
        if not isinstance(source, Mapping):
            attributes = self._attributes(source)
            fields = {name: value for name, value in attributes.items() if name[0] != "_"} or attributes
        self._taken[id(source)] = (source, Opaque.of(source))
        try:
            return {name: self._take(value) for name, value in fields.items()}
        finally:
            self._taken.clear()

    def _attributes(self, value: Any) -> dict[str, Any]:
        kind = type(value)
        if kind not in self._slots:
            members = (item for base in kind.__mro__ for item in vars(base).items())
            slots = [name for name, member in members if isinstance(member, MemberDescriptorType)]
            self._slots[kind] = [*getattr(kind, "_fields", ()), *slots]  # a named tuple has ``_fields``
        names = (name for name in self._slots[kind] if name != "__dict__")
        attributes = {name: getattr(value, name) for name in names if hasattr(value, name)}
        attributes.update(getattr(value, "__dict__", ()))
        return attributes

    def _take(self, value: Any) -> Any:
        kind = type(value)
        if kind in ATOMS:
            return value
        method = self._methods.get(kind)
        if method is None:
            method = self._methods[kind] = self._method_for(kind)
        return method(value)

    def _method_for(self, kind: type) -> Callable[[Any], Any]:
        """Return the function that takes the snapshots of the instances of a class."""
        if issubclass(kind, Enum):
            shared_enum = self._shared(kind)
            return lambda member: member if shared_enum is kind else shared_enum(member.value)
        is_immutable = issubclass(kind, tuple(ATOMS)) or kind.__module__.partition(".")[0] in _VALUE_MODULES
        if is_immutable or kind is object:  # a plain ``object`` is a sentinel
            return lambda value: value
        for bases, method in (
            (OrderedDict, lambda value: OrderedDict(self._take_dict(value))),
            ((dict, MappingProxyType), self._take_dict),
            ((list, deque, type({}.values())), self._take_items),
            (tuple, lambda value: getattr(kind, "_make", tuple)(self._take_items(value))),
            ((set, type({}.keys()), type({}.items())), lambda members: set(self._take_keys(members))),
            (frozenset, lambda members: frozenset(self._take_keys(members))),
            ((bytearray, memoryview), bytes),
            ((type, FunctionType, BuiltinFunctionType), self._take_definition),
            (MethodType, Opaque.of),
        ):
            if issubclass(kind, bases):
                return method
        return self._method_for_objects(kind)

    def _method_for_objects(self, kind: Any) -> Callable[[Any], Any]:
        is_own = is_own_class(kind)
        is_value = compares_by_value(kind) and not issubclass(kind, SimpleNamespace)
        # Only a plain, mutable object of the user's can be rebuilt from its attributes and is shown as them.
        is_plain = is_own and kind.__hash__ is None and not _has_native_state(kind)
        if is_value and not is_plain:
            # The finalizer of a copy might release what the original still uses.
            return Opaque.of if hasattr(kind, "__del__") else self._once(self._take_reduced)
        if is_own or issubclass(kind, SimpleNamespace):
            return self._once(self._take_attributes)
        return Opaque.of

    def _once(self, take: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Return a function that calls ``take`` once for each object of a state."""

        def take_once(value: Any) -> Any:
            if id(value) not in self._taken:
                self._taken[id(value)] = (value, Opaque.of(value))
                try:
                    self._taken[id(value)] = (value, take(value))
                except Exception:  # the class rejects copying, or the objects form a long chain
                    return Opaque.of(value)
            return self._taken[id(value)][1]

        return take_once

    def _take_items(self, items: Collection[Any]) -> list[Any]:
        flat = copy_if_flat(items)
        return list(map(self._take, items)) if flat is None else flat

    def _take_keys(self, keys: Collection[Any]) -> list[Any]:
        if _are_atoms(keys):
            return list(keys)
        snapshots = []
        counts: dict[Any, int] = {}
        for key in keys:
            snapshot = self._take(key)
            try:
                hash(snapshot)
            except TypeError:  # the key is a subclass of ``list``, or a pair of ``items`` with a list
                snapshot = Opaque.of(key)
            count = counts[snapshot] = counts.get(snapshot, 0) + 1
            snapshots.append(snapshot if count == 1 else RepeatedKey(snapshot, count))
        return snapshots

    def _take_dict(self, value: Mapping[Any, Any]) -> dict[Any, Any]:
        return dict(zip(self._take_keys(value), self._take_items(value.values()), strict=True))

    def _take_definition(self, value: Any) -> Any:
        """Keep a class or a function, unless it is bound to the program's objects."""
        if isinstance(value, type):
            return self._shared(value)
        owner = getattr(value, "__self__", None)
        is_bound = getattr(value, "__closure__", None) or not isinstance(owner, ModuleType | type | None)
        return Opaque.of(value) if is_bound else self._shared(value)

    def _take_reduced(self, value: Any) -> Reduced | Opaque:
        parts = value.__reduce_ex__(_PICKLE_PROTOCOL)
        if isinstance(parts, str):  # the name of a singleton
            return Opaque.of(value)
        create, arguments, state, items, pairs = (*parts, None, None, None)[:5]
        if isinstance(create, MethodType) and isinstance(create.__self__, type):  # a class method
            create = getattr(self._shared(create.__self__), create.__name__)
        else:
            create = self._take(create)
        rest = self._take((arguments, state, list(items or ()), list(pairs or ())))
        return Reduced((create, *rest), Opaque.of(value), ADDRESS.sub("", repr(value)))

    def _take_attributes(self, value: Any) -> Attributes:
        kind = type(value)
        attributes = self._attributes(value)
        if isinstance(value, BaseException):
            attributes["args"] = value.args
        snapshot = Attributes()
        snapshot.__kind__ = self._shared(kind)
        vars(snapshot).update({name: self._take(item) for name, item in attributes.items()})
        if _has_native_state(kind) and not isinstance(value, SimpleNamespace | BaseException):
            vars(snapshot)["__base__"] = Opaque.of(value)
        return snapshot


def _has_native_state(kind: type) -> bool:
    """Return whether a base class that is written in C may have state that is no attribute."""
    return any(isinstance(vars(base).get("__new__"), BuiltinFunctionType) for base in kind.__mro__[:-1])


def _are_atoms(values: Iterable[object]) -> bool:
    return ATOMS.issuperset(map(type, values))


def _hash_of(snapshot: Any) -> int:
    """Return a hash that equal snapshots share, also if they contain lists, sets or dictionaries."""
    if isinstance(snapshot, dict):
        return sum(map(_hash_of, snapshot.items()))
    if isinstance(snapshot, list | tuple):
        return hash(tuple(map(_hash_of, snapshot)))
    return hash(frozenset(snapshot) if isinstance(snapshot, set) else snapshot)
