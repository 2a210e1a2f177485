"""Which version of a state machine a class of values belongs to, so that no remote call crosses a conversion.

A conversion can change the meaning of a value without changing its type (``calls.versions``). A remote method
belongs to no state machine, so it has the versions of those that use the classes in its signature.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import Enum
from typing import Any, Final, NamedTuple, TypeAlias
from weakref import WeakKeyDictionary

from ...values.type_rules import walk


class Version(NamedTuple):
    """The version of one state machine in one program."""

    number: int
    converted_at: int  # the last version to which it converts one of the classes; 0: none


#: By the name of the state machine.
Versions: TypeAlias = dict[str, Version]

_BY_CLASS: Final = WeakKeyDictionary[type, Versions]()


def register(machine: Any, annotations: Iterable[Any], conversions: Mapping[Any, Iterable[int]]) -> None:
    """Record that a state machine uses the classes in ``annotations``, and which of them it converts."""
    converted_at = dict.fromkeys(_classes_in(annotations), 0)
    for converted, numbers in conversions.items():
        converted_at[converted] = max(numbers)
    for kind, number in converted_at.items():
        _merge(
            _BY_CLASS.setdefault(kind, {}), {machine.machine_name: Version(machine.machine_version, number)}
        )


def registered_versions(annotations: Iterable[Any]) -> Versions:
    """Return the versions of the state machines that use a class in ``annotations``."""
    versions: Versions = {}
    for kind in _classes_in(annotations):
        for base in kind.__mro__:  # an inherited attribute has the meaning that it has in its base
            _merge(versions, _BY_CLASS.get(base, {}))
    return versions


def conversion_problem(caller: Versions, own: Versions) -> str:
    """Return why a value could change its meaning between two programs, with the remedy; "" if it cannot."""
    for machine in {**caller, **own}:
        known = [versions[machine] for versions in (caller, own) if machine in versions]
        converted_at = max(version.converted_at for version in known)
        fact = f"version {converted_at} of {machine} converts a class in its signature"
        if converted_at and len(known) == 1:
            side = "instance" if machine in caller else "caller"
            return f"{fact}, and the {side}'s version is unknown: import that state machine at its start"
        if converted_at > min(version.number for version in known):
            numbers = f"{caller[machine].number}, but the instance has version {own[machine].number}"
            return f"{fact}. The caller has version {numbers}: update the older program"
    return ""


def _classes_in(annotations: Iterable[Any]) -> list[type]:
    """Return the classes that can have a conversion."""
    parts = (part for annotation in annotations for part in walk(annotation))
    return [part.origin for part in parts if part.record is not None or isinstance(part.origin, type(Enum))]


def _merge(versions: Versions, others: Versions) -> None:
    """A program that has several releases of a state machine, as a test does, counts as the newest."""
    for machine, other in others.items():
        versions[machine] = Version(*map(max, versions.get(machine, other), other))
