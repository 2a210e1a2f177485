"""Find state that a state machine class would keep outside its fields, where it is not replicated.

Such state lives in the process of one member. A unit test and the simulator cannot reveal that, because all
their instances share one class. So the class is rejected, with a message that says what to write.
"""

from __future__ import annotations

import builtins
import dis
import logging
import sys
import typing
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, time, timedelta, tzinfo
from enum import Enum
from functools import cached_property, lru_cache
from inspect import unwrap
from numbers import Number
from pathlib import PurePath
from re import Pattern
from types import BuiltinFunctionType, CodeType, FunctionType, MappingProxyType, ModuleType
from typing import Any, Final, get_origin
from uuid import UUID

import msgspec

from ...values.hints import signature
from ...values.models import create_decoder
from ...values.parts import FROZEN_DICT
from ...values.records import record_of
from ...values.type_rules import check_resolved, reject_omitted_defaults
from ..declare import Field, FieldOptions, Method
from ..rows.table import Table

#: Values of these types hold no state of an application.
_STATELESS_TYPES: Final = (
    type(None), Number, str, bytes, range, date, time, timedelta, tzinfo, UUID, Enum, Pattern, PurePath, type,
    FunctionType, BuiltinFunctionType, ModuleType,
    getattr(typing, "TypeAliasType", type),  # since Python 3.12
    getattr(builtins, "sentinel", type),  # since Python 3.15
)  # fmt: skip
#: The attribute in which ``ABCMeta`` keeps its caches.
_ABC_CACHE_ATTRIBUTE: Final = "_abc_impl"
#: Enough for ``self.emit(package.module.Name(...))`` with deeply nested packages.
_INSTRUCTIONS_PER_USE_MAX: Final = 16


def members_of(machine: type) -> dict[str, Any]:
    """Return the attributes of a class, including inherited ones, without invoking descriptors."""
    members: dict[str, Any] = {}
    for base in reversed(machine.__mro__):
        members.update(vars(base))
    return members


def check_class(machine: type) -> None:
    """Raise ``TypeError`` if the class or a base class has state that would not be replicated."""
    members = members_of(machine)
    for base in _user_classes(machine):
        _reject_constructor_and_slots(base)
        for name, value in vars(base).items():
            _check_member(base, name, value, members)
            is_abstract = isinstance(value, Method) and getattr(value, "__isabstractmethod__", False)
            if is_abstract and not isinstance(members[name], Method):
                decorator = "query" if value.is_query else "command"
                raise TypeError(
                    f"{machine.__name__}.{name} implements an abstract {decorator}, but no client could call"
                    f" it: add @tercet.{decorator}"
                )


def _user_classes(machine: type) -> list[type]:
    """Return a state machine class and its base classes, except ``StateMachine`` and ``object``."""
    # Importing ``StateMachine`` would be circular, so it is recognized by its slot ``_transaction``.
    state_machine_class = next(base for base in reversed(machine.__mro__) if "_transaction" in vars(base))
    return [base for base in machine.__mro__ if base not in (state_machine_class, object)]


def _is_descriptor(value: Any) -> bool:
    """Return whether a class attribute is a field, a method or a property, and not plain data."""
    return hasattr(type(value), "__get__")


def _check_member(defining_class: type, name: str, value: Any, members: Mapping[str, Any]) -> None:
    """Raise ``TypeError`` if the attribute ``name`` of a class keeps state that would not be replicated.

    Args:
        defining_class: The state machine class, or a base of it, that defines the attribute as ``value``.
        members: All attributes of the state machine class, including the inherited ones.
    """
    where = f"{defining_class.__name__}.{name}"
    _reject_wrapped_method(value, where)
    for function in _functions_of(value):
        _reject_cache(function, where)
        _reject_mutable_defaults(function, where)
        has_self = not isinstance(value, staticmethod | classmethod)
        if has_self:
            _check_assignments_to_self(function, where, members)

    # A name that ends up as a field is replicated, even if a base class has a plain value for it.
    if not _is_used_by_python(name) and not isinstance(members[name], Field):
        _reject_mutable_class_variable(value, where)


def _reject_wrapped_method(value: Any, where: str) -> None:
    """Raise ``TypeError`` if a decorator has turned a command or a query back into a plain method."""
    if type(value) is not FunctionType:
        return
    wrapped = unwrap(value, stop=lambda inner: isinstance(inner, Method))
    if isinstance(wrapped, Method):
        decorator = "query" if wrapped.is_query else "command"
        raise TypeError(f"{where} has a decorator above @tercet.{decorator}: put it below")


def _is_used_by_python(name: str) -> bool:
    """Return whether a class attribute is a special one, such as ``__annotations__``."""
    return name == _ABC_CACHE_ATTRIBUTE or (name.startswith("__") and name.endswith("__"))


def _reject_constructor_and_slots(base: type) -> None:
    """Raise ``TypeError`` if a class has a constructor or slots."""
    for name in ("__init__", "__new__"):
        if name in vars(base):
            raise TypeError(
                f"{base.__name__} has an {name} (@dataclass generates an __init__ too), which a member "
                "does not run: set initial values in the class, as in value: int = 0"
            )
    if vars(base).get("__slots__"):
        raise TypeError(
            f"{base.__name__} has __slots__, whose values would not be replicated: remove it, and declare "
            "fields, as in value: int = 0"
        )


def _reject_mutable_class_variable(value: Any, where: str) -> None:
    """Raise ``TypeError`` if a class attribute that is not a field could hold state."""
    if isinstance(value, cached_property):
        raise TypeError(f"{where} is a cached_property, whose value would not be replicated: use @property")
    _, _, name = where.partition(".")
    if value is Table or get_origin(value) is Table:
        raise TypeError(f"{where} is not a field: write {name}: tercet.Table[...], with a colon instead of =")
    if isinstance(value, FieldOptions) and value.presence is not None:
        raise TypeError(
            f"{where} is not a field: write {name}: tercet.Table[str, int] = tercet.presence(...)"
        )
    if not _is_descriptor(value) and not _is_immutable(value):
        annotation = type(value).__name__
        if isinstance(value, dict | list | set):
            annotation += "[...]"
        raise TypeError(
            f"{where} is a mutable class variable and would not be replicated: annotate it without ClassVar "
            f"or Final, e.g. {name}: {annotation}, to make it part of the state. If it never changes, "
            "use a tuple, a frozenset or a MappingProxyType, or move it out of the class"
        )


def _is_immutable(value: Any) -> bool:
    """Return whether a value is immutable at every level."""
    is_sentinel = type(value) is object
    is_type_alias = get_origin(value) is not None  # such as ``list[int]``
    # A simulated command has its own copy of ``logging``.
    is_logger = isinstance(value, (logging.Logger, sys.modules.get("logging", logging).Logger))
    if isinstance(value, _STATELESS_TYPES) or is_sentinel or is_type_alias or is_logger:
        return True
    if isinstance(value, tuple | frozenset):
        return all(map(_is_immutable, value))
    if isinstance(value, (MappingProxyType, FROZEN_DICT)):
        return all(map(_is_immutable, value.values()))
    record = record_of(type(value))
    if record is None or not record.is_frozen:
        return False
    # A frozen record, such as a dataclass, may still hold a mutable value.
    return all(_is_immutable(getattr(value, name)) for name in record.names)


def _functions_of(value: Any) -> Iterator[Any]:
    """Yield the functions behind a class attribute: one for a method, and up to two for a property."""
    if isinstance(value, Method):
        yield value.function
    elif isinstance(value, property):
        yield from filter(None, (value.fget, value.fset))
    elif isinstance(value, staticmethod | classmethod):
        # Such a method has no ``self`` and cannot read the state, so a cache on it is harmless. Skip its
        # decorators, so that the cache is not rejected.
        yield unwrap(value.__func__)
    elif isinstance(value, FunctionType) or hasattr(type(value), "cache_info"):
        # This is a plain method, or one that ``functools.cache`` has wrapped.
        yield value


def _has_cache(function: Any) -> bool:
    return hasattr(function, "cache_info")


def _reject_cache(function: Any, where: str) -> None:
    """Raise ``TypeError`` if a method, which the message calls ``where``, has a ``functools`` cache."""
    # The cache may be beneath other decorators, so remove those until one with a cache appears, or none is
    # left.
    cached_or_innermost = unwrap(function, stop=_has_cache)
    if _has_cache(cached_or_innermost):
        raise TypeError(
            f"{where} has a cache, which would not be replicated and would outlive changes of the state: "
            "remove it, or cache a function outside the class that does not take self"
        )


def _reject_mutable_defaults(function: Any, where: str) -> None:
    """Raise ``TypeError`` if a method, which the message calls ``where``, has a default such as ``[]``."""
    # Only a Python function has defaults to check.
    if not isinstance(function, FunctionType):
        return
    for parameter in signature(function).parameters.values():
        if parameter.default is not parameter.empty and not _is_immutable(parameter.default):
            raise TypeError(
                f"{where}: the default of {parameter.name} is mutable, so the calls on one member would "
                f"share it: write {parameter.name}: ... | None = None"
            )


def _instructions_after_self(function: Any) -> Iterator[Sequence[dis.Instruction]]:
    """For each place where a method loads ``self``, yield the bytecode instructions that follow."""
    function = unwrap(function)
    if isinstance(function, FunctionType) and function.__code__.co_argcount:
        self_name = function.__code__.co_varnames[0]
        yield from _instructions_after_loads(self_name, function.__code__)


def _instructions_after_loads(variable: str, code: CodeType) -> Iterator[Sequence[dis.Instruction]]:
    """For each place where ``code`` or a function nested in it loads ``variable``, yield what follows.

    Each result has from 2 to ``_INSTRUCTIONS_PER_USE_MAX`` instructions. They show what the code does with
    the variable, such as assigning an attribute of it.
    """
    instructions = _significant_instructions(code)
    for index, instruction in enumerate(instructions[:-2]):  # the last two have too few successors
        if _loaded_variable(instruction) == variable:
            start = index + 1
            yield instructions[start : start + _INSTRUCTIONS_PER_USE_MAX]
    # A comprehension is a nested function in Python 3.11, but inlined later. Every version must find the same
    # uses of ``self.emit``, because they determine the schema that members compare.
    for nested in code.co_consts:
        if isinstance(nested, CodeType) and variable in nested.co_freevars:
            yield from _instructions_after_loads(variable, nested)


@lru_cache(256)  # several checks read each method, and all job tables have the same methods
def _significant_instructions(code: CodeType) -> list[dis.Instruction]:
    """Return the bytecode of ``code``, without the bookkeeping between a variable and its use."""
    bookkeeping = ("EXTENDED_ARG", "PUSH_NULL")
    return [
        instruction for instruction in dis.get_instructions(code) if instruction.opname not in bookkeeping
    ]


def _loaded_variable(instruction: dis.Instruction) -> object:
    """Return the name of the local variable that an instruction leaves on top of the stack, or None."""
    if "LOAD_FAST" not in instruction.opname and instruction.opname != "LOAD_DEREF":
        return None
    if isinstance(instruction.argval, tuple):  # since Python 3.13, one instruction can load two variables
        return instruction.argval[-1]
    return instruction.argval


def _check_assignments_to_self(function: Any, where: str, members: Mapping[str, Any]) -> None:
    """Raise ``TypeError`` if a method's bytecode assigns an attribute of ``self`` that cannot be a field.

    This only reports mistakes early. An assignment that it misses, such as by ``setattr``, fails its command.
    """
    for name in _assigned_attributes_of_self(function):
        _check_assignment(name, where, members)


def _assigned_attributes_of_self(function: Any) -> Iterator[str]:
    """Yield ``name`` for each ``self.name = ...`` or ``self.name += ...`` in the bytecode of a method."""
    for first, second, *_ in _instructions_after_self(function):
        is_plain_assignment = first.opname == "STORE_ATTR"
        is_augmented_assignment = first.opname == "COPY" and second.opname == "LOAD_ATTR"
        if is_plain_assignment:
            yield first.argval
        elif is_augmented_assignment:
            yield second.argval


def _check_assignment(name: str, where: str, members: Mapping[str, Any]) -> None:
    """Raise ``TypeError`` if ``self.name = ...``, in the method ``where``, would set unreplicated state.

    Args:
        members: All attributes of the state machine class.
    """
    is_field_or_property = _is_descriptor(members.get(name))
    if is_field_or_property:
        return
    is_private = name.startswith("_")
    is_class_variable = name in members
    # The remaining case is a public name that this class does not have. That one is allowed, because a
    # subclass may declare it as a field. A private name is assumed to be an ordinary instance attribute.
    if is_private or is_class_variable:
        raise TypeError(
            f"{where} assigns self.{name}, which is not a field and would not be replicated: declare it in "
            f"the class, {name}: ... = ..., or use a local variable"
        )


def event_classes(machine: type) -> dict[str, type]:
    """Return the classes that a state machine may emit, by name.

    Raises:
        TypeError: The attribute ``events`` is malformed, two classes have one name, or one cannot be sent as
            JSON.
        NameError: An event refers to a class that is not defined yet.
    """
    classes: dict[str, type] = {}
    for event_class in _declared_or_emitted_classes(machine):
        name = event_class.__name__
        if name in classes and classes[name] is not event_class:
            raise TypeError(
                f"{machine.__name__} has two events with the name {name}, from the modules "
                f"{classes[name].__module__} and {event_class.__module__}: events are stored by name, so "
                "rename one of them"
            )
        check_resolved(event_class, f"{machine.__name__}: the event {name}")
        _check_event_is_json(machine, event_class)
        classes[name] = event_class
    return classes


def can_be_event(cls: Any) -> bool:
    """Return whether ``cls`` is a record other than a tuple or a dict, whose class an event can name."""
    record = record_of(cls)
    return record is not None and record.is_object


def _declared_or_emitted_classes(machine: type) -> tuple[type, ...]:
    """Return the attribute ``events`` of a class. Raises ``TypeError`` if it is malformed.

    The default is the classes that its methods emit in the form ``self.emit(Name(...))``.
    """
    members = members_of(machine)
    declared = members.get("events")
    # A field or a method may just happen to be called "events".
    if declared is None or _is_descriptor(declared):
        return tuple(_emitted_classes(members))
    if not isinstance(declared, tuple) or not all(map(can_be_event, declared)):
        raise TypeError(
            f"{machine.__name__}.events must be a tuple of dataclasses, Structs or Pydantic models, as in "
            f"events = (Paid,), got {declared!r}"
        )
    return declared


def _check_event_is_json(machine: type, event_class: type) -> None:
    """Raise ``TypeError`` if a class of event contains a type that cannot be stored as JSON."""
    try:
        create_decoder(msgspec.json.Decoder, event_class)
        reject_omitted_defaults(event_class)
    except TypeError as problem:
        text = f"the event {event_class.__name__} cannot be sent as JSON: {problem}"
        raise TypeError(f"{machine.__name__}: {text}") from None


def _emitted_classes(members: Mapping[str, Any]) -> Iterator[type]:
    """Yield each class ``Name`` for which a method contains ``self.emit(Name(...))``."""
    for value in members.values():
        if isinstance(value, staticmethod | classmethod):
            continue
        for function in _functions_of(value):
            yield from _classes_emitted_by(function)


def _classes_emitted_by(function: Any) -> Iterator[type]:
    """Yield the class ``Name`` for each ``self.emit(Name(...))`` in the bytecode of a method."""
    # In the bytecode, ``self`` is followed by the access to ``emit``, and then by the instructions that
    # compute its argument. Those start by loading the class.
    for attribute_access, *argument_instructions in _instructions_after_self(function):
        if attribute_access.argval != "emit":
            continue
        loaded_object = _first_loaded_object(unwrap(function), argument_instructions)
        if can_be_event(loaded_object):
            yield loaded_object


def _first_loaded_object(function: FunctionType, instructions: Sequence[dis.Instruction]) -> Any:
    """Return the object that some instructions of ``function`` start by loading, without running them.

    This understands a name such as ``Paid`` or ``events.Paid`` that is not a local variable. For anything
    else, it returns None.
    """
    first, *following = instructions
    value = _loaded_global_or_nonlocal(function, first)
    # Follow a dotted name through its modules.
    for instruction in following:
        is_attribute_access = instruction.opname in ("LOAD_ATTR", "LOAD_METHOD")
        if not isinstance(value, ModuleType) or not is_attribute_access:
            break
        value = getattr(value, instruction.argval, None)
    return value


def _loaded_global_or_nonlocal(function: FunctionType, instruction: dis.Instruction) -> Any:
    """Return the value of the global, or variable of an enclosing function, that an instruction loads.

    Return None if it loads anything else, or if the variable has no value yet.
    """
    name = instruction.argval
    if instruction.opname == "LOAD_GLOBAL":
        return function.__globals__.get(name)
    nonlocal_names = function.__code__.co_freevars
    if instruction.opname == "LOAD_DEREF" and name in nonlocal_names:
        assert function.__closure__ is not None
        cell = function.__closure__[nonlocal_names.index(name)]
        with suppress(ValueError):  # the cell is empty
            return cell.cell_contents
    return None
