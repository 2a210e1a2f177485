"""The servers that the client library is tested against: Tercet, and one release of each etcd series."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from ..conftest import missing_program
from .processes import Cluster

TOOLS = Path(__file__).parents[2] / ".tools" / "bin"
#: etcd34 is Debian's ``etcd``; the Makefile builds the others.
SERVERS = ("tercet", "etcd34", "etcd35", "etcd36", "etcd37")
#: Tested when present; continuous integration does not require them.
OPTIONAL = ("etcd35", "etcd36")


def cluster_of(server: str, folder: Path) -> Cluster:
    """Return a one-member cluster of one of ``SERVERS``, not yet started. Skip the test if it is missing."""
    cluster = Cluster(folder)
    if server == "tercet":
        return cluster
    path = f"{TOOLS}{os.pathsep}{os.environ.get('PATH', '')}"
    program = shutil.which("etcd" if server == "etcd34" else server, path=path)
    if program is None:
        reason = f"{server} is not installed; `make client-matrix` installs all servers"
        (pytest.skip if server in OPTIONAL else missing_program)(reason)
    for member in cluster.members:
        member.program = [str(program)]
    return cluster
