"""``tests`` mirrors the packages, and its helpers are apart from its tests."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.paths import ROOT, SUPPORT, TESTS
from tests.support.project.sources import PACKAGES, python_files

#: The directories of ``tests`` that mirror no package. Its README.md describes them.
OTHER_DIRECTORIES = (
    "api",
    "contract",
    "docs",
    "e2e",
    "golden",
    "kubernetes",
    "project",
    "support",
    "tools",
    "upstream",
)
#: Suites with their own environment or runner, which keep their programs with them.
SELF_CONTAINED = ("kubernetes", "sim/host_os/published", "tools", "upstream")
#: Suites that test several modules of the package above them.
SUITES_IN_A_PACKAGE = ("net/client/blocks", "net/sweeps", "sim/host_os/differential")
#: The number of test files beyond which a package's own directory must leave some to its subpackages.
LOOSE_FILES_MAX = 20


def _is_in(path: Path, directories: tuple[str, ...]) -> bool:
    return any(path.is_relative_to(TESTS / directory) for directory in directories)


def _names(paths: list[Path]) -> list[str]:
    return [str(path.relative_to(ROOT)) for path in paths]


def _defines_tests(path: Path) -> bool:
    return re.search(r"^(def test_|async def test_|Test\w+ = )", path.read_text(), re.MULTILINE) is not None


def test_each_test_file_is_in_the_directory_of_a_package_or_in_a_documented_one() -> None:
    exempt = OTHER_DIRECTORIES + SELF_CONTAINED + SUITES_IN_A_PACKAGE
    misplaced = [
        path
        for path in TESTS.rglob("test_*.py")
        if not _is_in(path, exempt) and not (ROOT / path.parent.relative_to(TESTS) / "__init__.py").exists()
    ]
    assert _names(misplaced) == []
    guide = (TESTS / "README.md").read_text()
    assert [name for name in OTHER_DIRECTORIES if f"`{name}`" not in guide] == []


@pytest.mark.parametrize("directory", [*PACKAGES, "e2e"])
def test_tests_of_a_package_are_divided_among_its_subpackages(directory: str) -> None:
    assert len(list((TESTS / directory).glob("test_*.py"))) <= LOOSE_FILES_MAX


def test_helpers_are_in_support_and_tests_are_not() -> None:
    paths = [path for path in python_files("tests") if not _is_in(path, SELF_CONTAINED)]
    outside = [path for path in paths if not path.is_relative_to(SUPPORT) and path.name != "conftest.py"]
    assert _names([path for path in outside if not _defines_tests(path)]) == []
    assert _names([path for path in paths if path.is_relative_to(SUPPORT) and _defines_tests(path)]) == []


def test_no_module_imports_a_test_file_or_a_conftest() -> None:
    pattern = re.compile(r"^ *from (tests[\w.]*\.|\.[\w.]*)(test_\w+|conftest) import", re.MULTILINE)
    assert _names([path for path in python_files("tests") if pattern.search(path.read_text())]) == []
