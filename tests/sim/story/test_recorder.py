"""The recorded requests and entries are those of the run, whichever way they take."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any
from unittest.mock import patch

import pytest

from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.proto.machines_pb2 import CallRequest, Session
from tercet.net.client.rpc.client import open_client
from tercet.sim.checkers import restart
from tercet.sim.cluster import Cluster
from tercet.sim.common.objects import ObjectId
from tercet.sim.faults.catalog import Fault
from tercet.sim.recording.timeline import EntryEvent, EntryStage, RequestEvent, TimelineEvent
from tercet.sim.simulation import Simulation
from tercet.sim.story.messages import MessageReader
from tercet.sim.story.recorder import ClusterRecorder

pytestmark = pytest.mark.costly


def record(test: Callable[[Simulation], Awaitable[None]]) -> list[TimelineEvent]:
    simulation = Simulation(1, members=3)
    recorder = ClusterRecorder()

    async def main() -> None:
        await simulation.boot()
        await test(simulation)

    with recorder.observing(simulation.cluster):
        simulation.run(main)
    assert not simulation.violations()
    return recorder.events()


async def put(simulation: Simulation, member: str, key: bytes) -> None:
    """Put a key through one member, from the host c1, and wait for the outcome."""

    async def program(world: object) -> None:
        urls = (Cluster.client_url(member),)
        async with open_client(simulation.sim.world_for("c1"), urls, request_timeout=1.0) as client:
            with suppress(TercetError):
                await client.put(key, b"1")

    simulation.sim.start("c1", program)
    await simulation.sim.sleep(1.5)


def about(events: list[TimelineEvent], key: str) -> list[TimelineEvent]:
    return [event for event in events if ObjectId.key(key) in event.objects]


def test_write_has_its_request_its_proposer_and_the_members_that_apply_it() -> None:
    roles = {}

    async def test(simulation: Simulation) -> None:
        roles["leader"] = simulation.cluster.leader()
        roles["follower"] = next(name for name in simulation.cluster.names if name != roles["leader"])
        await put(simulation, str(roles["follower"]), b"a")

    events = about(record(test), "a")
    (call,) = (event for event in events if isinstance(event, RequestEvent))
    assert (call.host, call.server) == ("c1", roles["follower"])
    assert call.text == "Put a, value '1' -> ok, at revision 2"
    appended, *applied = (event for event in events if isinstance(event, EntryEvent))
    assert (appended.stage, appended.host) == (EntryStage.APPENDED, roles["leader"])
    assert sorted(event.host for event in applied) == ["n1", "n2", "n3"]
    assert {(event.proposer, event.result) for event in applied} == {
        (roles["follower"], "revision 2 writes a")
    }
    assert call.at < appended.at < applied[0].at < (call.end or 0)


def test_write_to_an_isolated_leader_gets_no_response_and_is_deleted() -> None:
    leaders = []

    async def test(simulation: Simulation) -> None:
        leaders.append(str(simulation.cluster.leader()))
        simulation.nemesis.play((Fault(0, "isolate", 4000, (leaders[0],)),))
        await put(simulation, leaders[0], b"a")
        await simulation.sim.sleep(6)

    events = about(record(test), "a")
    assert all(event.has_failed for event in events if isinstance(event, RequestEvent))
    stages = [(event.stage, event.host) for event in events if isinstance(event, EntryEvent)]
    assert stages == [(EntryStage.APPENDED, leaders[0]), (EntryStage.DELETED, leaders[0])]


def test_trial_recoveries_of_the_checkers_are_not_events_of_the_members() -> None:
    trials = []
    recover = restart.recovered_copy

    def count_and_recover(*args: Any) -> Any:
        trials.append(args)
        return recover(*args)

    async def test(simulation: Simulation) -> None:
        await put(simulation, "n1", b"a")

    always = dict.fromkeys(restart.RATES, 1.0)
    with patch.object(restart, "recovered_copy", count_and_recover), patch.dict(restart.RATES, always):
        events = record(test)
    assert trials
    texts = [event.text for event in events if event.at > 0.1]  # every member has started by then
    assert [text for text in texts if "loads the backend" in text or "recovered the log" in text] == []


def test_call_of_a_state_machine_is_shown_as_its_command_is() -> None:
    session = Session(id=7, sequences=[1])
    request = CallRequest(machine="shop", method="hold", arguments='["c1",1]', session=session)
    assert MessageReader({}).describe(request) == "shop.hold('c1', 1), session (id 7, sequences 1)"


def test_password_is_not_shown() -> None:
    request = rpc.AuthenticateRequest(name="alice", password="secret")
    reader = MessageReader({})
    assert reader.describe(request) == "name alice"
    assert reader.objects(request) == (ObjectId.user("alice"),)
