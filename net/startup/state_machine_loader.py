"""Load user state machines from ``--machine`` specs: ``FILE.py:CLASS`` or ``package.module:CLASS``."""

from __future__ import annotations

import ast
import posixpath
import sys
from collections.abc import Iterable
from importlib import import_module
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import TypeGuard

from tercet.net.common.user_files import read_source
from tercet.net.common.user_input import displayable
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.classes.definition import Definition, definition_for_member


def find_machines(specs: Iterable[str]) -> tuple[Definition, ...]:
    """Load the state machines in order. Raises ``ValueError`` naming the invalid spec."""
    definitions: dict[str, Definition] = {}
    for spec in specs:
        source, _, name = spec.rpartition(":")
        flag = displayable(f"--machine {spec}")
        if not source or not name.isidentifier():
            raise ValueError(f"{flag}: expected FILE.py:CLASS or package.module:CLASS")
        try:
            definition = definition_for_member(_class_in(_import_source(source), name))
        except (Exception, SystemExit) as problem:  # importing user code can raise anything
            text = str(problem) or type(problem).__name__
            raise ValueError(f"{flag}: {text}") from problem
        if definition.name in definitions:
            raise ValueError(f"{flag}: duplicate state machine name {definition.name}")
        definitions[definition.name] = definition
    return tuple(definitions.values())


def _import_source(source: str) -> ModuleType:
    if source.endswith(".py"):
        return import_file(source)
    _add_to_path(posixpath.abspath("."))
    return import_module(source)


def _add_to_path(directory: str) -> None:
    if directory not in sys.path:
        sys.path.append(directory)


def import_file(source: str) -> ModuleType:
    """Import a module by file path and add its directory to ``sys.path``.

    A module with relative imports is imported as a part of its package, whose directory is added instead.
    """
    tree = ast.parse(read_source(source), source)
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)]
    levels = max((node.level for node in imports), default=0)  # the most leading dots of an import
    if levels:
        return _import_from_package(Path(posixpath.abspath(source)), levels)
    directory = posixpath.dirname(posixpath.abspath(source))
    stem = posixpath.basename(source)[: -len(".py")]
    _add_to_path(directory)
    name = stem if stem not in sys.modules else f"machine_{stem}"  # do not shadow e.g. queue
    spec = spec_from_file_location(name, source)
    assert spec is not None and spec.loader is not None
    module = module_from_spec(spec)
    sys.modules[name] = module
    spec.loader.exec_module(module)
    return module


def _import_from_package(file: Path, levels: int) -> ModuleType:
    """Import a file whose relative imports go up by ``levels`` directories, counting its own."""
    # Find the top-level package: the highest directory that the imports reach, or a package around it.
    package = file.parents[min(levels, len(file.parents)) - 1]
    while package != package.parent and (package.parent / "__init__.py").exists():
        package = package.parent
    parts = file.with_suffix("").relative_to(package.parent).parts
    name = ".".join(parts).removesuffix(".__init__")
    _add_to_path(str(package.parent))
    # Another package may have the same name, and a name with a dot cannot be imported at all.
    spec = None if "." in package.name else find_spec(package.name)
    locations = None if spec is None else spec.submodule_search_locations
    if not any(package.samefile(location) for location in locations or ()):
        raise ValueError(
            f"{file.name} has relative imports, but the name {package.name} does not import its package "
            f"{package}: rename that directory, or use absolute imports"
        )
    return import_module(name)


def _class_in(module: ModuleType, name: str) -> type[StateMachine]:
    """Return a module's state machine class. Raises ``ValueError``, which lists those that it has."""
    value = getattr(module, name, None)
    if _is_machine_class(value):
        return value
    defined = ", ".join(key for key, other in vars(module).items() if _is_machine_class(other))
    raise ValueError(f"{name} is not a tercet.StateMachine; the module defines {defined or 'none'}")


def _is_machine_class(value: object) -> TypeGuard[type[StateMachine]]:
    return isinstance(value, type) and issubclass(value, StateMachine) and value is not StateMachine
