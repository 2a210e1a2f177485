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

from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.definition import Definition, definition_of

__all__ = ["find_machines", "import_file"]


def find_machines(specs: Iterable[str]) -> tuple[Definition, ...]:
    """Load the state machines in order. Raises ``ValueError`` naming the invalid spec."""
    found: dict[str, Definition] = {}
    for spec in specs:
        source, _, name = spec.rpartition(":")
        if not source or not name.isidentifier():
            raise ValueError(f"--machine {spec}: expected FILE.py:CLASS or package.module:CLASS")
        try:
            definition = definition_of(_class_in(_module(source), name))
        except (Exception, SystemExit) as problem:  # importing user code can raise anything
            text = str(problem) or type(problem).__name__
            raise ValueError(f"--machine {spec}: {text}") from problem
        if definition.name in found:
            raise ValueError(f"--machine {spec}: duplicate state machine name {definition.name}")
        found[definition.name] = definition
    return tuple(found.values())


def _module(source: str) -> ModuleType:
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
    tree = ast.parse(Path(source).read_bytes(), source)
    if levels := max((one.level for one in ast.walk(tree) if isinstance(one, ast.ImportFrom)), default=0):
        return _import_from_package(Path(posixpath.abspath(source)), levels)
    directory = posixpath.dirname(posixpath.abspath(source))
    stem = posixpath.basename(source)[:-3]
    _add_to_path(directory)
    name = stem if stem not in sys.modules else f"machine_{stem}"  # do not shadow e.g. queue
    spec = spec_from_file_location(name, source)
    assert spec is not None and spec.loader is not None
    module = sys.modules[name] = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _import_from_package(file: Path, levels: int) -> ModuleType:
    """Import a file whose relative imports go up by ``levels`` directories, counting its own."""
    package = file.parents[min(levels, len(file.parents)) - 1]
    while package != package.parent and (package.parent / "__init__.py").exists():
        package = package.parent
    parts = file.with_suffix("").relative_to(package.parent).parts
    name = ".".join(parts).removesuffix(".__init__")
    _add_to_path(str(package.parent))
    spec = None if "." in package.name else find_spec(package.name)
    places = (spec and spec.submodule_search_locations) or ()
    if not any(package.samefile(one) for one in places):
        raise ValueError(
            f"{file.name} has relative imports, but the name {package.name} does not import its package "
            f"{package}: rename that directory, or use absolute imports"
        )
    return import_module(name)


def _class_in(module: ModuleType, name: str) -> type[StateMachine]:
    found = getattr(module, name, None)
    if isinstance(found, type) and issubclass(found, StateMachine) and found is not StateMachine:
        return found
    defined = [
        key for key, value in vars(module).items()
        if isinstance(value, type) and issubclass(value, StateMachine) and value is not StateMachine
    ]  # fmt: skip
    raise ValueError(
        f"{name} is not a tercet.StateMachine; the module defines {', '.join(defined) if defined else 'none'}"
    )
