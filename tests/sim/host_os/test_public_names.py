"""Each public name of the modules and classes that the simulator patches has been classified.

A new Python fails these tests until its additions have a stand-in, or are in ``public_names.toml``.
"""

from __future__ import annotations

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tercet.sim.host_os.isolation.real_calls import unlisted_calls
from tercet.sim.host_os.patches import ALL_STAND_INS
from tercet.sim.host_os.stand_ins import ClassStandIn, stand_ins_by_name

from tests.support.sim.host_os import public_names

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the names are those of Linux")

CLASSIFICATION = tomllib.loads(Path(__file__).with_name("public_names.toml").read_text())
WITH_STAND_IN = {name for names in ALL_STAND_INS for name in names.split()}


def classified_as(*categories: str) -> set[str]:
    return {
        f"{owner}.{name}"
        for category in categories
        for owner, names in CLASSIFICATION[category].items()
        for name in names.split()
    }


def is_public_in_standard_library(owner: str) -> bool:
    parts = owner.split(".")
    is_public = owner == "_thread" or not any(part.startswith("_") for part in parts)
    return is_public and parts[0] in sys.stdlib_module_names


def patched_owners() -> set[str]:
    """Return the public modules and classes of the standard library that are patched or classified."""
    stand_ins = stand_ins_by_name(ALL_STAND_INS)
    owners = {name for name, stand_in in stand_ins.items() if isinstance(stand_in, ClassStandIn)}
    for name in stand_ins.keys() | classified_as(*CLASSIFICATION):
        while "." in name:
            name, _, _ = name.rpartition(".")
            owners.add(name)
    return set(filter(is_public_in_standard_library, owners))


@pytest.mark.costly
def test_every_public_name_is_classified() -> None:
    command = [sys.executable, "-I", "-S", "-Wignore", public_names.__file__, *sorted(patched_owners())]
    names = set(subprocess.check_output(command, text=True).split())
    assert {"uuid.uuid4", "mmap.mmap.flush", "pathlib.Path.rename"} <= names
    unclassified = sorted(names - WITH_STAND_IN - classified_as(*CLASSIFICATION))
    assert not unclassified, f"review these as public_names.toml describes: {' '.join(unclassified)}"


def test_system_call_that_is_denied_by_default_is_classified_as_refused() -> None:
    assert set(unlisted_calls(WITH_STAND_IN)) <= classified_as("refused")


def test_no_name_is_classified_twice() -> None:
    seen = set(WITH_STAND_IN)
    for category in CLASSIFICATION:
        assert not seen & classified_as(category)
        seen |= classified_as(category)
