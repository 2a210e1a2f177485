"""The servers that the client library is tested against: Tercet, and one release of each etcd series."""

from __future__ import annotations

import shutil
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any

import pytest

from .processes import Cluster
from tests.support.plugins.software import require_marker

#: The program of each etcd release. etcd34 is Debian's, and the Makefile builds the others with Go.
_PROGRAMS = {"etcd34": "etcd", "etcd35": "etcd35", "etcd36": "etcd36", "etcd37": "etcd37"}


def etcd_case(release: str, *more: Any) -> Any:
    """Return a case of a parametrized test that needs an etcd release. ``more`` are further parameters."""
    return pytest.param(release, *more, id=release, marks=pytest.mark.needs(_PROGRAMS[release]))


def etcd_cases(releases: Iterable[str] = _PROGRAMS, *, in_ci: Collection[str]) -> list[Any]:
    """Return a case for each release. Those that are not ``in_ci`` are nightly."""
    cases = []
    for release in releases:
        tier = [] if release in in_ci else [pytest.mark.nightly]
        cases.append(pytest.param(release, id=release, marks=[pytest.mark.needs(_PROGRAMS[release]), *tier]))
    return cases


def cluster_of(server: str, folder: Path, size: int = 1) -> Cluster:
    """Return a cluster of "tercet" or of an etcd release, not yet started."""
    cluster = Cluster(folder, size)
    if server == "tercet":
        return cluster
    require_marker(_PROGRAMS[server])
    for member in cluster.members:
        member.program = [str(shutil.which(_PROGRAMS[server]))]
    return cluster
