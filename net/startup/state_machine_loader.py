"""Users' own code: from ``FILE.py:CLASS`` or ``package.module:CLASS``, as in ``--machine``, to machines."""

from __future__ import annotations

import posixpath
import sys
from collections.abc import Iterable
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from types import ModuleType

from tercet.core.statemachine.declare import StateMachine
from tercet.core.statemachine.definition import Definition, definition_of

__all__ = ["find_machines", "import_file"]


def find_machines(places: Iterable[str]) -> tuple[Definition, ...]:
    """The machines at these places, in order; raises ``ValueError`` with what is wrong, and where."""
    found: dict[str, Definition] = {}
    for place in places:
        source, _, name = place.rpartition(":")
        if not source or not name.isidentifier():
            raise ValueError(f"--machine {place}: write FILE.py:CLASS, or package.module:CLASS")
        try:
            definition = definition_of(_class_in(_module(source), name))
        except Exception as problem:  # whatever the user's code raises while it is imported
            text = str(problem) or type(problem).__name__
            raise ValueError(f"--machine {place}: {text}") from problem
        if definition.name in found:
            raise ValueError(f"--machine {place}: there is another machine with the name {definition.name}")
        found[definition.name] = definition
    return tuple(found.values())


def _module(source: str) -> ModuleType:
    if source.endswith(".py"):
        return import_file(source)
    _look_in(posixpath.abspath("."))
    return import_module(source)


def _look_in(folder: str) -> None:
    if folder not in sys.path:
        sys.path.append(folder)


def import_file(source: str) -> ModuleType:
    """The module in a file, wherever that is; its neighbours can be imported from there on."""
    folder, stem = posixpath.dirname(posixpath.abspath(source)), posixpath.basename(source)[:-3]
    _look_in(folder)
    name = stem if stem not in sys.modules else f"machine_{stem}"  # a queue.py is nobody's queue
    spec = spec_from_file_location(name, source)
    assert spec is not None and spec.loader is not None
    module = sys.modules[name] = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _class_in(module: ModuleType, name: str) -> type[StateMachine]:
    found = getattr(module, name, None)
    if isinstance(found, type) and issubclass(found, StateMachine) and found is not StateMachine:
        return found
    there = [
        key for key, value in vars(module).items()
        if isinstance(value, type) and issubclass(value, StateMachine) and value is not StateMachine
    ]  # fmt: skip
    raise ValueError(
        f"{name} is no tercet.StateMachine there; there {'is ' + ', '.join(there) if there else 'is none'}"
    )
