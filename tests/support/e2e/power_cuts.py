"""Fixtures for tests that cut the power of real file systems."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tercet.jepsen_like.real.volatile_disk import VolatileDisk, why_no_power_cuts

from tests.support.plugins.software import missing_program

MARKS = [pytest.mark.costly, pytest.mark.needs("fusermount3", "mkfs.ext4")]


def leftovers(directory: Path) -> list[str]:
    """Return the mounts below a directory."""
    return [line for line in Path("/proc/mounts").read_text().splitlines() if f"{directory}/" in line]


@pytest.fixture(autouse=True)
def power_cuts(tmp_path: Path) -> Iterator[None]:
    """Require the privileges for power cuts, and that the test unmounts its disks."""
    reason = why_no_power_cuts()
    if reason:
        missing_program(f"no power cuts: {reason}")
    yield
    assert not leftovers(tmp_path)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[VolatileDisk]:
    with closing(VolatileDisk(tmp_path)) as disk:
        yield disk
