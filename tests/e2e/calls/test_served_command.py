"""``tercetctl served`` (``docs/inspect.md``)."""

from __future__ import annotations

import json
import os
import re
import socket
from collections.abc import Iterator

import pytest

import tercet
from tercet.net.cli.ctl.commands import served

from tests.support.e2e.machine_commands import ctl
from tests.support.e2e.processes import TIMEOUT, Cluster, Member
from tests.support.paths import ROOT

PROCESS = f"{socket.gethostname()}:{os.getpid()}"


class Room:
    @tercet.remote
    async def ping(self) -> None:
        pass


class Session:
    @tercet.remote
    async def ping(self) -> None:
        pass


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    with Cluster(tmp_path_factory.mktemp("served")) as cluster:
        yield cluster.members[0]


def words(table: str) -> list[str]:
    """Return the cells without the processes and the tokens."""
    return re.sub(r"\S+:\d+ +\d+$", "", table, flags=re.MULTILINE).split()


async def test_served_lists_all_classes_or_one_as_in_the_guide(member: Member) -> None:
    [example] = re.findall(r"\$ tercetctl served\n([^`]+)", (ROOT / "docs/inspect.md").read_text())
    async with tercet.connect(member.endpoint, timeout=TIMEOUT) as db:
        await db.put("tercet/serve/Room/without a lease/0000000000000001-1", "key web1:1")
        async with db.serve(Session(), "agent-17", ttl=60) as held, db.serve(Room(), "the bar", ttl=60):
            assert words(ctl(member, "served")) == words(example)
            _, line = ctl(member, "served", "Session").splitlines()
            assert line.split() == ["Session", "agent-17", PROCESS, str(held.revision)]
            assert ctl(member, "served", "Sess") == ""
    assert ctl(member, "served", "-w", "json") == '{"served":[]}\n'


async def test_keys_stay_text_across_pages(member: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(served, "_PAGE_ROWS", 2)
    keys = ["\x1b[2J\n", "17", "a/b%2F", "北京"]
    async with (
        tercet.connect(member.endpoint, timeout=TIMEOUT) as db,
        db.serve(Room(), keys[3], ttl=60),
        db.serve(Room(), keys[2], ttl=60),
        db.serve(Room(), keys[1], ttl=60),
        db.serve(Room(), keys[0], ttl=60) as held,
    ):
        rows = json.loads(ctl(member, "served", "Room", "-w", "json"))["served"]
        lines = ctl(member, "served").splitlines()
    assert [row["key"] for row in rows] == keys
    assert rows[0] == {"class": "Room", "key": keys[0], "process": PROCESS, "token": held.revision}
    assert [line.split()[1] for line in lines[1:]] == ['"\\u001b[2J\\n"', *keys[1:]]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [("A B", "at most one argument"), ("chat.Room", "without its module"), ("-w table", "not support")],
)
def test_wrong_arguments_are_explained(member: Member, arguments: str, error: str) -> None:
    assert error in ctl(member, "served", *arguments.split())
