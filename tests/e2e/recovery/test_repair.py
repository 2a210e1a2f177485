"""Real members with ``peers`` repair themselves under writes."""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path

import pytest

import tercet

from tests.support.e2e.background_writer import BackgroundWriter
from tests.support.e2e.processes import TIMEOUT, Cluster, Member, wait_until
from tests.support.e2e.samples import use_peers

VALUE = b"a value that no request reads"


def backend_of(member: Member, directory: str = "member") -> Path:
    return member.data_dir / directory / "backend"


def flip_value(member: Member) -> None:
    """Change the value in place, in all pages that have it."""
    wait_until("the backend has the value", lambda: VALUE in backend_of(member).read_bytes())
    with backend_of(member).open("r+b") as file:
        for match in re.finditer(VALUE, file.read()):
            file.seek(match.start())
            file.write(b"c")


def has_moved_its_data(member: Member) -> bool:
    """Restart a member that has exited with an error, as systemd does."""
    assert member.process is not None
    if member.process.poll():
        member.start()
    return backend_of(member, "member.damaged").exists()


@pytest.mark.nightly
def test_each_member_in_turn_repairs_itself_and_no_write_is_lost(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3)
    use_peers(cluster, "--corrupt-check-time=1s")
    connect = partial(tercet.connect_sync, [member.endpoint for member in cluster.members], timeout=TIMEOUT)
    with cluster:
        with connect() as db:
            db.put(b"old", VALUE)
        leader = cluster.leader()
        with BackgroundWriter(connect) as writer:
            for member in sorted(cluster.members, key=lambda member: member is not leader):
                flip_value(member)
                wait_until(f"{member.name} has moved its data", partial(has_moved_its_data, member))
                wait_until("there are three voters", partial(has_three_voters, member))
                writer.wait_for_write()
        for member in cluster.members:
            with tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
                writer.check(db)
                assert db.get(b"old") == VALUE
            assert b"c" + VALUE[1:] in backend_of(member, "member.damaged").read_bytes()


def has_three_voters(member: Member) -> bool:
    response = member.http("/v3/cluster/member/list", {}) or {"members": []}
    return [other.get("isLearner", False) for other in response["members"]] == [False] * 3
