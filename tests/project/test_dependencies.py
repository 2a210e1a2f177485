"""The lowest versions in ``pyproject.toml`` are those that Tercet checks and that CI installs."""

from __future__ import annotations

import re
import tomllib
from itertools import chain

from packaging.requirements import Requirement

from tercet.net.common.optional_libraries import LOWEST_VERSIONS

from tests.support.paths import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]


def lower_bounds(requirements: list[str]) -> dict[str, str | None]:
    return {
        requirement.name: next(
            (part.version for part in requirement.specifier if part.operator == ">="), None
        )
        for requirement in map(Requirement, requirements)
    }


def test_each_dependency_has_a_lower_bound() -> None:
    assert None not in lower_bounds(PROJECT["dependencies"]).values()


def test_optional_libraries_are_checked_against_their_declared_bounds() -> None:
    of_users = lower_bounds(list(chain(EXTRAS["testing"], EXTRAS["tracing"], EXTRAS["dask"])))
    assert of_users.items() <= LOWEST_VERSIONS.items()
    of_tests = lower_bounds(EXTRAS["dev"])
    for name in of_tests.keys() & LOWEST_VERSIONS.keys():
        assert of_tests[name] == LOWEST_VERSIONS[name]


def test_lowest_environment_has_the_declared_bounds() -> None:
    (line,) = re.findall(r"^LOWEST_DEV := (.*)", (ROOT / "tests/tools/install.mk").read_text(), re.MULTILINE)
    assert set(re.findall("'(.*?)'", line)) <= set(EXTRAS["dev"])
