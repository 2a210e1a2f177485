"""The markers ``costly`` and ``nightly``, and the option ``--tier``, which selects the tests of a target.

The two markers say how long a test takes; ``nightly`` implies ``costly``. ``needs`` says which other software
a test needs. Together they put it in exactly one tier.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from enum import StrEnum
from typing import Any

import pytest

from .software import needed_software

#: The programs that `make test` installs.
BASIC_PROGRAMS = {"etcd", "etcdctl", "curl", "ip"}
#: The tests of the other examples are nightly. CI checks their types, and runs their pages.
EXAMPLES_IN_CI = {f"examples/test_{name}.py" for name in ("booking", "monitor", "queue_worker", "webapp")}


class Tier(StrEnum):
    BASIC = "basic"  # `make test`
    EXTENDED = "extended"  # `make test-extended`
    NIGHTLY = "nightly"  # `python -m tests.tools test-nightly`


def tier_of(item: pytest.Item) -> Tier:
    if item.get_closest_marker("nightly"):
        return Tier.NIGHTLY
    if item.get_closest_marker("costly") or not BASIC_PROGRAMS.issuperset(needed_software(item)):
        return Tier.EXTENDED
    return Tier.BASIC


def costly(*values: Any) -> Any:
    """Return a case of a parametrized test that the basic tier omits."""
    return pytest.param(*values, marks=pytest.mark.costly)


def nightly(*values: Any) -> Any:
    """Return a case of a parametrized test that only the nightly tier runs."""
    return pytest.param(*values, marks=pytest.mark.nightly)


def nightly_except(values: Iterable[Any], sample: Collection[Any]) -> list[Any]:
    """Return the cases of a test with one parameter. Continuous integration runs only those in ``sample``."""
    return _mark_except(pytest.mark.nightly, list(values), sample)


def costly_except(values: Iterable[Any], sample: Collection[Any]) -> list[Any]:
    """Return the cases of a test with one parameter. ``make test`` runs only those in ``sample``."""
    return _mark_except(pytest.mark.costly, list(values), sample)


def _mark_except(mark: pytest.MarkDecorator, values: list[Any], sample: Collection[Any]) -> list[Any]:
    assert all(value in values for value in sample), f"{sample} is not a sample of {values}"
    return [value if value in sample else pytest.param(value, marks=mark) for value in values]


class Tiers:
    """The plugin that implements ``--tier``."""

    def pytest_configure(self, config: pytest.Config) -> None:
        config.addinivalue_line("markers", "costly: the test takes more than about 0.3 CPU seconds")
        config.addinivalue_line("markers", "nightly: a costly test that CI does not run")

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        file = item.nodeid.partition("::")[0]
        is_example = file.startswith("examples/")  # users run these without this project's markers
        if is_example and file not in EXAMPLES_IN_CI:
            item.add_marker("nightly")
        if is_example or item.get_closest_marker("nightly"):
            item.add_marker("costly")

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        tier = config.getoption("--tier")
        if tier is not None:
            config.hook.pytest_deselected(items=[item for item in items if tier_of(item) != tier])
            items[:] = [item for item in items if tier_of(item) == tier]
