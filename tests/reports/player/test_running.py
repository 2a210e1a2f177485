"""The frames of the running cluster on the course's first page."""

from __future__ import annotations

from itertools import pairwise

import msgspec
import pytest

from tercet.core.raft import Role
from tercet.reports.i18n import render_phrase
from tercet.reports.player.running import next_frame, opening
from tercet.reports.player.what_if import WhatIfRequest, handle_request

from tests.support.reports.phrases import templates, untranslated


class Cluster:
    """Continues the opening as the page does."""

    def __init__(self) -> None:
        self.frame = opening()[-1]
        self.events: list[str] = []

    def run(self, ticks: int, *commands: str) -> None:
        for tick in range(ticks):
            self.frame = next_frame(self.frame.checkpoint, () if tick else commands)
            assert untranslated({text for event in self.frame.events for text in templates(event)}) == set()
            self.events += map(render_phrase, self.frame.events)

    def leaders(self) -> list[int]:
        members = enumerate(self.frame.members, 1)
        return [node for node, member in members if member["up"] and member["role"] == Role.LEADER]


def test_checkpoint_determines_the_next_frame() -> None:
    frames = opening()
    for before, after in pairwise(frames):
        if before.write_count == after.write_count:
            assert next_frame(before.checkpoint) == after
    assert [member["commit"] for member in frames[-1].members] == [2] * 5


def test_write_to_an_isolated_leader_waits_and_is_replaced() -> None:
    cluster = Cluster()
    (old,) = cluster.leaders()
    cluster.run(100, f"cut {old}", f"propose {old} x=2")
    assert len(cluster.leaders()) == 2
    assert cluster.frame.client == (old - 1, "x=2", "waiting")
    cluster.run(50, "heal")
    assert cluster.frame.client == (old - 1, "x=2", "failed")
    assert cluster.events[-2:] == [
        f"n{old} learns of a newer term, and stops leading",
        f"n{old} replaces uncommitted entries with those of the leader",
    ]


@pytest.mark.parametrize("down_count", [1, 3])
def test_frames_stay_small_and_restarted_members_catch_up(down_count: int) -> None:
    """With a majority, the log is compacted. Without one, the leader rejects further writes."""
    cluster = Cluster()
    (leader,) = cluster.leaders()
    down = [node for node in range(1, 6) if node != leader][:down_count]
    cluster.run(1, *(f"crash {node}" for node in down))
    for _ in range(80):
        cluster.run(2, f"propose {leader} x=10")
        assert all(len(member["entries"]) <= 30 for member in cluster.frame.members)
        assert len(msgspec.json.encode(cluster.frame)) < 15_000
    cluster.run(60, *(f"restart {node}" for node in down))
    assert {member["commit"] for member in cluster.frame.members} == {cluster.frame.write_count + 1}
    assert cluster.frame.client == (leader - 1, "x=10", "ok")


def test_invalid_requests_are_reported() -> None:
    assert "reload the page" in handle_request(None, WhatIfRequest(checkpoint=b"damaged")).problem
    request = WhatIfRequest(checkpoint=opening()[0].checkpoint, commands=("join 6",))
    assert "takes only these commands" in handle_request(None, request).problem
