"""Tests of who may change a member's log level at ``/config/local/log``."""

from __future__ import annotations

import pytest

from tercet.core.v2.auth import ENABLED
from tercet.core.v2.values import Node
from tercet.net.config.member_config import MemberConfig
from tercet.net.real.world import real_world
from tercet.net.replica.replica import Replica
from tercet.net.replica.startup_gate import StartupGate
from tercet.net.server.http.connection import make_http1_handler
from tercet.net.world import World

from tests.support.net.server.http_harness import Methods, http_replica, serve_http


class Member:
    """The client port of a member that logs at the level "warn"."""

    def __init__(self) -> None:
        self._log: list[str] = []
        self.world: World = real_world("n1", log_level="warn", write_log=self._log.append, environment={})
        self.replica: Replica = http_replica()

    async def request_debug_level(self, gate: StartupGate | None = None) -> tuple[int, bytes]:
        handler = make_http1_handler(self.replica, MemberConfig(), Methods(), gate=gate)
        async with serve_http(self.world, handler) as connect:
            client = await connect()
            await client.send("PUT", "/config/local/log", b'{"Level":"DEBUG"}')
            status, _, body = await client.response()
        return status, body

    def logs_debug_lines(self) -> bool:
        self.world.probe.log("debug", "a detail")
        return any("a detail" in line for line in self._log)

    def closed_gate(self) -> StartupGate:
        """Return the gate of a member that has not applied its own addition."""
        self.replica.machine.members.load([], [])
        return StartupGate(self.world.clock, self.replica)


async def test_level_changes_without_authentication() -> None:
    member = Member()
    assert await member.request_debug_level() == (204, b"")
    assert member.logs_debug_lines()


@pytest.mark.parametrize("api", ["v2", "v3"])
async def test_level_stays_while_authentication_is_enabled(api: str) -> None:
    member = Member()
    if api == "v3":
        member.replica.machine.auth.enabled = True
    else:
        member.replica.machine.v2.secrets.nodes[ENABLED] = Node(ENABLED, "true")
    status, body = await member.request_debug_level()
    assert status == 403
    assert b"restart the member with --log-level" in body
    assert not member.logs_debug_lines()


async def test_level_stays_until_the_member_has_applied_its_log() -> None:
    member = Member()
    status, body = await member.request_debug_level(member.closed_gate())
    assert status == 503
    assert b"restart the member with --log-level" in body
    assert not member.logs_debug_lines()
