"""No package uses the private names of another one, and dependencies whose private names we use are bounded.

A package is a directory. The check has no types, so it goes by names: a private name that is used on anything
but ``self`` must be defined in the same package, unless no package of Tercet that it imports defines it.
"""

from __future__ import annotations

import ast
import re
import tomllib
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cache
from importlib.metadata import packages_distributions
from importlib.util import resolve_name
from itertools import chain

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.paths import ROOT
from tests.support.project.sources import PACKAGES, python_files

pytestmark = pytest.mark.costly  # it parses every module

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
#: The code whose purpose is to look inside members and clients, so that those need no hooks for tests.
#: It may use the private names of ``core`` and ``net``.
WHITE_BOX = (
    "tercet.jepsen_like.mutations.",  # a planted bug replaces a private function
    "tercet.sim.checkers.",  # they compare the inner state of a member with its rules
    "tercet.sim.faults.limits",  # it lowers the quota of a running member, and ends its tokens
    "tercet.sim.faults.slow_work",  # it delays single steps of a member
    "tercet.sim.story.decisions.",  # they describe the inner state of members and clients in a report
    "tercet.sim.testbed.local_calls",  # it delays a request in the tasks of its client
    "tercet.sim.testbed.remote_calls",  # it describes the items that a stream has received in a report
)
#: These belong to Python or a dependency, although a package of Tercet has the same name.
FOREIGN_NAMES = {"_fields", "_replace"}  # of named tuples
FOREIGN_NAMES_BY_MODULE = {
    "tercet.net.client.bridges.trio_thread": {"_epoll", "_runner"},  # of Trio
    "tercet.sim.applications.commands.import_cache": {"_path"},  # of importlib.metadata
    "tercet.sim.applications.commands.multiprocess": {"_name"},  # of multiprocessing
    "tercet.sim.host_os.process.library_state": {"_name"},  # of Trio
    "tercet.sim.host_os.process.threads": {"_threads"},  # of concurrent.futures
    "tercet.sim.applications.servers.import_table": {"_handle"},  # of ctypes
    "tercet.sim.search.fixtures": {"_request"},  # of pytest
    "tercet.sim.testbed.task_awaits": {"_callback", "_context"},  # of asyncio
    "tercet.sim.testbed.trio_clocks": {"_deadline"},  # of Trio
}


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("_")


def package_of(module: str) -> str:
    return module.rpartition(".")[0]


class Names:
    """The names that one module defines, imports and uses."""

    def __init__(self, module: str, source: str) -> None:
        self.defined: set[str] = set()
        self.imported: set[str] = set()  # qualified
        self.dotted_strings: set[str] = set()  # such as the keys of ``STAND_INS``
        self._import_by_local_name: dict[str, str] = {}
        self._private_attributes: set[tuple[str, str]] = set()  # the receiver's source text, and the name
        for node in ast.walk(ast.parse(source)):
            self._add(module, node)

    def _add(self, module: str, node: ast.AST) -> None:
        match node:
            case ast.Name(name, ast.Store()) | ast.Attribute(ast.Name("self" | "cls"), name, ast.Store()):
                self.defined.add(name)
            case ast.Attribute(receiver, name) if is_private(name):
                self._private_attributes.add((ast.unparse(receiver), name))
            case ast.Constant(str(text)) if re.fullmatch(r"\w+(\.\w+)+", text):
                self.dotted_strings.add(text)
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                self.defined.add(name)
            case ast.Import(aliases):
                for alias in aliases:
                    self._add_import(alias.asname or alias.name.partition(".")[0], alias.name)
            case ast.ImportFrom(origin, aliases, level):
                origin = resolve_name("." * level + (origin or ""), package_of(module))
                for alias in aliases:
                    self._add_import(alias.asname or alias.name, f"{origin}.{alias.name}")

    def _add_import(self, local_name: str, qualified_name: str) -> None:
        self.imported.add(qualified_name)
        self._import_by_local_name[local_name] = qualified_name

    def private_uses(self) -> Iterator[str]:
        """Yield the private names that the module imports from Tercet, or uses on what may be Tercet's."""
        for name in self.imported:
            if name.startswith("tercet."):
                yield from filter(is_private, name.split("."))
        for receiver, name in self._private_attributes:
            is_foreign = not self._import_by_local_name.get(receiver, "tercet").startswith("tercet")
            if not is_foreign and receiver not in ("self", "cls", "super()"):
                yield name

    def qualified_uses(self) -> Iterator[str]:
        """Yield the qualified names that the module imports, reaches through an import, or has in strings."""
        yield from self.imported
        yield from self.dotted_strings
        for receiver, name in self._private_attributes:
            if receiver in self._import_by_local_name:
                yield f"{self._import_by_local_name[receiver]}.{name}"


@cache
def product() -> dict[str, Names]:
    """Return the names in each module, by the module's name. That of a package ends with ``.__init__``."""
    paths = [*chain.from_iterable(map(python_files, PACKAGES)), *(ROOT / "src/tercet").glob("*.py")]
    modules = {}
    for path in paths:
        module = "tercet." + ".".join(path.relative_to(ROOT).with_suffix("").parts).removeprefix(
            "src.tercet."
        )
        modules[module] = Names(module, path.read_text())
    return modules


def violations(modules: Mapping[str, Names]) -> list[str]:
    owners: dict[str, set[str]] = defaultdict(set)  # the packages that define each name
    imported: dict[str, set[str]] = defaultdict(set)  # the packages that each package imports from
    for module, names in modules.items():
        for name in names.defined:
            owners[name].add(package_of(module))
        for name in names.imported:
            source = name if name in modules else package_of(name)
            imported[package_of(module)].add(package_of(source) if source in modules else source)

    messages = set()
    for module, names in modules.items():
        package = package_of(module)
        for name in set(names.private_uses()) - FOREIGN_NAMES - FOREIGN_NAMES_BY_MODULE.get(module, set()):
            if package in owners[name]:
                continue
            candidates = owners[name] & imported[package]
            is_of_a_member = any(owner.startswith(("tercet.core", "tercet.net")) for owner in owners[name])
            if candidates and not (module.startswith(WHITE_BOX) and is_of_a_member):
                messages.add(f"{module} uses {name} of {min(candidates)}")
    return sorted(messages)


def test_no_package_uses_the_private_names_of_another() -> None:
    """Give the owner a public function. If the name is really a dependency's, list it as foreign above."""
    assert violations(product()) == []


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("from ..a.world import World\nWorld()._kernel = None", "_kernel"),
        ("from tercet.a.world import _LIMIT", "_LIMIT"),
        ("from ..a import world\nworld._LIMIT", "_LIMIT"),
    ],
)
def test_a_use_from_another_package_is_detected(source: str, name: str) -> None:
    owner = {"tercet.a.world": Names("tercet.a.world", "_LIMIT = 1\nself._kernel = 1")}
    expected = f"tercet.b.user uses {name} of tercet.a"
    assert violations(owner | {"tercet.b.user": Names("tercet.b.user", source)}) == [expected]
    assert violations(owner | {"tercet.a.user": Names("tercet.a.user", source)}) == []


def has_upper_bound(requirement: Requirement) -> bool:
    return any(clause.operator not in (">", ">=", "!=") for clause in requirement.specifier)


def test_dependencies_whose_private_names_we_use_have_an_upper_bound() -> None:
    distributions = packages_distributions() | {"google": ["protobuf"]}  # a namespace package
    used = set()
    for names in product().values():
        for name in names.qualified_uses():
            parts = name.split(".")
            if any(is_private(part) or part == "internal" for part in parts):
                used.update(map(canonicalize_name, distributions.get(parts[0], ())))
    assert {"hypothesis", "pytest", "trio"} <= used

    extras = [texts for extra, texts in PROJECT["optional-dependencies"].items() if extra != "dev"]
    requirements = map(Requirement, chain(PROJECT["dependencies"], *extras))
    unbounded = {canonicalize_name(each.name) for each in requirements if not has_upper_bound(each)}
    assert used & unbounded == set()


def test_dev_extra_has_no_upper_bound() -> None:
    """Users do not install that extra, so they would get versions that no test has seen."""
    requirements = map(Requirement, PROJECT["optional-dependencies"]["dev"])
    assert list(filter(has_upper_bound, requirements)) == []
