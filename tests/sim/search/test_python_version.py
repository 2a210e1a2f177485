"""``tercet.simulate`` warns on an interpreter that the project does not test."""

from __future__ import annotations

import sys
import sysconfig
import warnings
from pathlib import Path

import pytest

import tercet
from tercet.sim.search import python_version


def test_newer_python_gets_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    major, minor = sys.version_info[:2]
    monkeypatch.setattr(python_version, "NEWEST_PYTHON", (major, minor - 1))
    with pytest.warns(RuntimeWarning, match=f"has not been tested on Python {major}.{minor}"):
        tercet.simulate()


def test_free_threaded_python_gets_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sysconfig.get_config_vars(), "Py_GIL_DISABLED", 1)
    with pytest.warns(RuntimeWarning, match="has not been tested on free-threaded Python"):
        tercet.simulate()


def test_newest_tested_python_gets_no_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(python_version, "NEWEST_PYTHON", sys.version_info[:2])
    with warnings.catch_warnings(action="error"):
        tercet.simulate()


def test_newest_python_is_the_one_that_the_makefile_tests() -> None:
    makefile = (Path(__file__).parents[3] / "Makefile").read_text()
    assert "NEWEST_PYTHON := {}.{}\n".format(*python_version.NEWEST_PYTHON) in makefile
