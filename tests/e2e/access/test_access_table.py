"""The rows of etcd's API in the table of access hold for etcd 3.7, and for a real process of Tercet."""

from __future__ import annotations

from pathlib import Path

import pytest

from tercet.net.real.world import real_world

from tests.support.e2e.etcd_servers import cluster_of
from tests.support.e2e.processes import HOST, free_ports
from tests.support.net.server.auth.callers import Certificates
from tests.support.net.server.auth.server import Server, member_flags
from tests.support.net.server.auth.table import TABLE

#: etcd only confirms the table, so CI asks it about one section. tests/net runs all of them on Tercet.
_CASES = [
    pytest.param(
        "etcd37",
        name,
        marks=[pytest.mark.needs("etcd37"), *([] if name == "ranges" else [pytest.mark.nightly])],
    )
    for name in TABLE
    if TABLE[name].api == "etcd"
]


@pytest.mark.costly
@pytest.mark.parametrize(("program", "name"), [*_CASES, ("tercet", "monitoring"), ("tercet", "deletions")])
async def test_only_allowed_callers_see_or_change_anything(program: str, name: str, tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    cluster = cluster_of(program, tmp_path / "cluster")
    (member,) = cluster.members
    ports = (member.client_port, *free_ports(1))
    # The last value of a flag counts. With the short heartbeat, the member elects itself sooner.
    member.arguments += [
        *member_flags(certificates, *ports),
        "--heartbeat-interval=20",
        "--election-timeout=200",
    ]
    with cluster:
        world = real_world("client", write_log=lambda line: None)
        server = Server(
            world,
            ports,
            certificates,
            lambda: f"http://{HOST}:{free_ports(1)[0]}",
            is_etcd=program != "tercet",
        )
        violations = await server.check(TABLE[name])
    assert not violations, "\n".join(violations)
