"""The lines about decisions state what has really happened, and recording them does not affect a run."""

from __future__ import annotations

import inspect
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest

from tercet.core.errors import TercetError
from tercet.core.lease.deadlines import Deadlines
from tercet.core.machine import Machine
from tercet.core.raft.types import ReadState
from tercet.core.rpc_errors import STOPPED
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.services import METHODS
from tercet.jepsen_like.campaign.plan import run_plan, timeline_of
from tercet.net.client.rpc.client import open_client
from tercet.net.replica.read_index import ReadIndexQueue
from tercet.sim.cluster import Cluster
from tercet.sim.common.objects import Component, ObjectId
from tercet.sim.recording.timeline import DecisionEvent, ErrorEvent, Importance, RequestEvent
from tercet.sim.simulation import Simulation
from tercet.sim.story.decisions import recorder as recorder_module
from tercet.sim.story.decisions.describers import Describer
from tercet.sim.story.decisions.recorder import DESCRIBERS, DecisionRecorder
from tercet.sim.story.messages import MessageReader
from tercet.sim.story.selection import tell_story
from tercet.sim.world.world import SimWorld

from tests.support.plans import seeded_plan


def record(test: Callable[[SimWorld, Cluster], Awaitable[None]], **options: Any) -> DecisionRecorder:
    """Run a test, and ignore what the checkers report."""
    simulation = Simulation(1, members=3, options=options)
    recorder = DecisionRecorder(MessageReader(simulation.cluster.member_ids()), lambda: "")

    async def main() -> None:
        await simulation.boot()
        await test(simulation.sim, simulation.cluster)

    with recorder.observing(simulation.cluster):
        simulation.run(main)
    return recorder


def lines_about(recorder: DecisionRecorder, item: ObjectId) -> list[DecisionEvent]:
    assert not [event for event in recorder.events if isinstance(event, ErrorEvent)]
    decisions = (event for event in recorder.events if isinstance(event, DecisionEvent))
    return [event for event in decisions if item in event.objects]


def leader_and_follower(cluster: Cluster) -> tuple[str, str]:
    leader = cluster.leader()
    assert leader is not None
    return leader, next(name for name in cluster.names if name != leader)


def test_each_describer_accepts_the_arguments_of_its_method() -> None:
    """If you have renamed a method or changed its parameters, adapt its describer in sim/story/decisions."""
    for owner, method, _component, function in DESCRIBERS:
        parameters = inspect.signature(vars(owner)[method]).parameters.values()
        positional = [None for parameter in parameters if parameter.kind != parameter.KEYWORD_ONLY]
        named = {parameter.name: None for parameter in parameters if parameter.kind == parameter.KEYWORD_ONLY}
        inspect.signature(function).bind("log", *positional, **named)


@pytest.mark.costly
@pytest.mark.parametrize("has_quorum", [True, False])
def test_read_that_another_process_has_queued_causes_no_gap_in_the_story(has_quorum: bool) -> None:
    outcomes: list[object] = []

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, _ = leader_and_follower(cluster)
        for name in cluster.names:
            if name != leader and not has_quorum:
                sim.host(name).pause()
        cluster.replicas[leader].requests.read_index(outcomes.append)
        await sim.sleep(10)

    assert not [event.text for event in record(test).events if isinstance(event, ErrorEvent)]
    assert [outcome is None for outcome in outcomes] == [has_quorum]


@pytest.mark.costly
def test_lease_lines_have_its_deadlines_and_its_forwarded_renewal() -> None:
    truth: dict[str, Any] = {}

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        truth["leader"], truth["follower"] = leader_and_follower(cluster)
        async with cluster.client("c1", (cluster.client_url(truth["follower"]),)) as client:
            await client.lease_grant(2, lease_id=7)
            await sim.sleep(1)
            await client.lease_keep_alive_once(7)
            truth["renewed"] = sim.now
            await sim.sleep(2.5)

    recorder = record(test)
    granted, extended, expired = lines_about(recorder, ObjectId.lease(7))
    assert {granted.host, extended.host, expired.host} == {truth["leader"]}
    assert granted.decision == "lease 7 (TTL 2) is due in 2.000 s"
    left = granted.at + 2 - extended.at
    assert extended.decision.endswith(f"lease 7 (TTL 2): it is due in 2.000 s, and was due in {left:.3f} s")
    assert "proposes to expire lease 7" in expired.decision
    assert expired.at == pytest.approx(truth["renewed"] + 2, abs=0.06)
    (forwarded,) = (event for event in recorder.events if isinstance(event, RequestEvent))
    assert (forwarded.host, forwarded.server) == (truth["follower"], truth["leader"])
    assert forwarded.action == "forwards lease/renew-batch lease 7 -> TTL 2"
    assert ObjectId.lease(7) in forwarded.objects


@pytest.mark.costly
def test_member_and_client_name_a_resumed_watch_alike() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        _, follower = leader_and_follower(cluster)
        others = [url for url in cluster.endpoints if url != cluster.client_url(follower)]
        endpoints = [cluster.client_url(follower), *others]
        async with open_client(sim.adopt("c1"), endpoints) as client, client.watch(b"k") as watch:
            await client.put(b"k", b"at revision 2")
            await watch.receive()
            sim.kill(follower)
            await sim.sleep(0.1)
            await client.put(b"k", b"at revision 3")
            await watch.receive()

    texts = [event.text for event in lines_about(record(test), ObjectId.watch("c1", b"k"))]
    assert texts[0] == "watches: registers c1's watch on k from revision 2, at revision 1 (compacted -1)"
    resumed = "resumes c1's watch on k from revision 2; it had seen revision 2, and delivers from revision 3"
    assert f"client library: {resumed}" in texts
    assert any("gets the revisions 2, 3, and has caught up" in text for text in texts)


@pytest.mark.costly
def test_token_lines_have_its_idle_time() -> None:
    tokens: list[str] = []

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1", cluster.endpoints[:1]) as client:

            async def call(method: str, request: Any) -> Any:
                path = f"/etcdserverpb.Auth/{method}"
                return await client.call(path, request, METHODS[path].response.FromString)

            await call("UserAdd", rpc.AuthUserAddRequest(name="root", password="secret"))
            await call("UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root"))
            await call("AuthEnable", rpc.AuthEnableRequest())
            login = await call("Authenticate", rpc.AuthenticateRequest(name="root", password="secret"))
            tokens.append(login.token)
            client.metadata = (("token", login.token),)
            for idle_seconds in (0, 1, 3):
                await sim.sleep(idle_seconds)
                with suppress(TercetError):
                    await client.get(b"k")

    recorder = record(test, auth_token_ttl=2)
    lines = [
        event.decision for event in lines_about(recorder, ObjectId.token(tokens[0])) if event.host == "n1"
    ]
    assert [line.split()[0] for line in lines] == ["accepts", "accepts", "rejects"]
    assert re.search(
        r"as user root .* 1\.00\d s after its last use here; it was to expire in 0\.99", lines[1]
    )
    assert re.search(r" 3\.00\d s after its last use here", lines[2])


@pytest.mark.costly
@pytest.mark.parametrize("loses_keys", [False, True])
def test_load_names_the_objects_that_differ_from_the_saved_state(
    monkeypatch: pytest.MonkeyPatch, loses_keys: bool
) -> None:
    def load_without_attaching(machine: Machine, revision: int, compacted: int, records: Any) -> None:
        machine.store.load(revision, compacted, records)
        machine.v2.finish_loading()

    if loses_keys:
        monkeypatch.setattr(Machine, "load_records", load_without_attaching)
    indexes: list[int] = []

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client:
            await client.lease_grant(60, lease_id=7)
            await client.put(b"k", b"v", lease=7)
        await sim.sleep(1.5)
        indexes.append(cluster.replicas["n3"].applied_index)
        sim.kill("n3")
        sim.restart("n3")
        await sim.sleep(0.2)

    recorder = record(test)
    lines = lines_about(recorder, ObjectId.component(Component.STORAGE, "n3"))
    load, *differences = (event for event in lines if event.importance != Importance.ROUTINE)
    assert load.decision.startswith(f"loads the backend: applied index {indexes[0]}, revision 2 ")
    assert "1 keys, 1 leases, auth off" in load.decision
    assert len(differences) == loses_keys
    for difference in differences:
        assert ObjectId.lease(7) in difference.objects
        assert re.search(r"loads lease 7: .* keys none; n\d had in memory: .* keys k$", difference.decision)


def test_failing_describers_appear_once_in_any_story_and_do_not_affect_the_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fail_before(*_: object) -> None:
        raise KeyError("before")

    def fail_after(*_: object) -> Any:
        yield
        raise KeyError("after")

    describers = [Describer(Deadlines, "set", Component.LEASES, each) for each in (fail_before, fail_after)]
    monkeypatch.setattr(recorder_module, "DESCRIBERS", describers)

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client:
            await client.lease_grant(60, lease_id=7)
            assert (await client.lease_time_to_live(7)).ttl == 59
            await client.lease_keep_alive_once(7)

    story = tell_story(record(test).events, [ObjectId.key("unrelated")])
    assert [line.events[0].text for line in story.lines] == [
        "the story cannot describe Deadlines.set: KeyError('before')",
        "the story cannot describe Deadlines.set: KeyError('after')",
    ]


@pytest.mark.costly
@pytest.mark.parametrize("workloads", [("register", "leases", "watchers"), ("register", "client-bridges")])
def test_recording_changes_no_digest(monkeypatch: pytest.MonkeyPatch, workloads: tuple[str, ...]) -> None:
    recorders: list[DecisionRecorder] = []
    observing = DecisionRecorder.observing

    def keep(recorder: DecisionRecorder, cluster: Cluster) -> Any:
        recorders.append(recorder)
        return observing(recorder, cluster)

    monkeypatch.setattr(DecisionRecorder, "observing", keep)
    plan = seeded_plan(seed=1, pause_ms=2000, nodes=3, seconds=2.0, clients=1, workloads=workloads, until=2.0)
    recorded, _ = run_plan(plan, explains=True)
    plain, _ = run_plan(plan)
    assert recorded.digest == plain.digest
    (recorder,) = recorders
    assert not [event for event in recorder.events if isinstance(event, ErrorEvent)]
    assert any(
        isinstance(event, DecisionEvent) and event.component == Component.CLIENT for event in recorder.events
    )


@pytest.mark.costly
def test_forwarded_calls_of_a_state_machine_have_their_method_and_outcome() -> None:
    plan = seeded_plan(
        seed=1, nodes=3, seconds=0.5, clients=3, pause_ms=50, workloads=("machine-register",), schedule=()
    )
    outcome, run = run_plan(plan, explains=True)
    events = timeline_of(outcome, run.history, run.verdict).events(run.result, run.recorded)
    assert not [event.text for event in events if isinstance(event, ErrorEvent)]
    actions = [event.action for event in events if isinstance(event, RequestEvent)]
    assert any(re.fullmatch(r"forwards \w+\.\w+ .*-> ok", action) for action in actions)


def test_read_that_needs_no_round_is_described_next_to_others() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async def read(_process: object) -> None:
            reads = ReadIndexQueue(first_context=0, retry_seconds=1)
            reads.enqueue_confirmed(7, lambda _: None, deadline=1)
            reads.enqueue(lambda _: None, deadline=9)
            reads.confirm((ReadState(context=reads.start_round(now=0), read_index=8),))
            reads.sweep(2, STOPPED)

        sim.spawn("n1", read, "reader")
        await sim.sleep(0.1)

    lines = lines_about(record(test), ObjectId.component(Component.READS, "n1"))
    assert any(re.search("fails 1 reads; .* read index 7", line.text) for line in lines)
