"""The servers that the client library is tested against: Tercet, and one release of each etcd series."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from .processes import Cluster
from tests.conftest import missing_program, require_ecosystem_marker
from tests.support.paths import ROOT

TOOLS = ROOT / ".tools" / "bin"
#: The releases that the Makefile builds with Go, as test parameters.
_BUILT = tuple(pytest.param(name, marks=pytest.mark.ecosystem) for name in ("etcd35", "etcd36", "etcd37"))
#: etcd34 is Debian's ``etcd``.
SERVERS = ("tercet", "etcd34", *_BUILT)
#: Tested when present; continuous integration does not require them.
OPTIONAL = ("etcd35", "etcd36")


def cluster_of(server: str, folder: Path) -> Cluster:
    """Return a one-member cluster of one of ``SERVERS``, not yet started. Skip the test if it is missing."""
    cluster = Cluster(folder)
    if server == "tercet":
        return cluster
    if server != "etcd34":
        require_ecosystem_marker(server)
    path = f"{TOOLS}{os.pathsep}{os.environ.get('PATH', '')}"
    program = shutil.which("etcd" if server == "etcd34" else server, path=path)
    if program is None:
        reason = f"{server} is not installed; `make client-matrix` installs all servers"
        (pytest.skip if server in OPTIONAL else missing_program)(reason)
    for member in cluster.members:
        member.program = [str(program)]
    return cluster
