"""Schedules have one text form, and every way to run one rejects a fault that cannot fire."""

import json
from pathlib import Path

import msgspec
import pytest
import trio
from click.testing import CliRunner

import tercet
from tercet.jepsen_like.campaign.plan import Plan, require_valid_plan
from tercet.jepsen_like.campaign_command import campaign
from tercet.sim.faults.catalog import Fault, Schedule
from tercet.sim.faults.schedules import format_fault, read_fault, read_faults
from tercet.sim.faults.triggers import EVENTS

from tests.support.sim.search.invocations import invoke

KILL = {"at": 100, "kind": "kill", "duration": 50, "targets": ["n1"]}
MISTAKES = [
    ({"targets": ["n4"]}, "unknown host 'n4'"),
    ({"targets": ["c9"]}, "unknown host 'c9'"),
    ({"targets": ["n1", "n2"]}, "it needs 1 target, got 2"),
    ({"targets": ["self"]}, "it needs an event"),
    ({"event": "send", "host": "n4"}, "unknown host 'n4'"),
    ({"event": "send", "peer": "c9"}, "unknown host 'c9'"),
    ({"event": "sync", "peer": "n2"}, "only a send or a receive has a peer"),
    ({"event": "sync", "is_before": True}, "needs a simulated test"),
    ({"event": "log truncate"}, "log truncated"),
    ({"lag": 5}, "it needs an event"),
    ({"lags": 5}, "unknown field `lags`"),
    ({"at": 1001}, "it starts at 1.001 s, but the run ends at 1 s"),
    ({"at": 600, "event": "sync", "lag": 401}, "with its lag, it starts at 1.001 s or later"),
    ({"kind": "kill-process"}, "applies only to the programs of a simulated test"),
    ({"kind": "no-space"}, "applies only to the programs of a simulated test"),
]


@pytest.mark.costly
def test_targets_must_not_be_a_string() -> None:
    with pytest.raises(ValueError, match=r"a tuple of host names, such as \('n1',\), not a string"):
        Fault(0, "kill", 10, "n1")  # type: ignore[arg-type]


def test_every_event_survives_the_text_form_and_json() -> None:
    for event in EVENTS:
        fault = Fault(500, "power-cut", 60, ("self",), event=event, count=12, lag=1)
        assert read_fault(format_fault(fault)) == fault
        assert msgspec.json.decode(msgspec.json.encode([fault]), type=Schedule) == (fault,)


@pytest.mark.parametrize(
    "text",
    [
        "power-cut@500+60:self~log-truncated1+1",
        "drop-message@0:self/c1~send3:/c1",
        "crash-at-point:wal.rotate.renamed@0+900:n1=2",
        "kill@0+400:a^write3:a",
    ],
)
def test_text_form_is_canonical(text: str) -> None:
    assert format_fault(read_fault(text)) == text


@pytest.mark.parametrize(("change", "message"), MISTAKES)
def test_commands_reject_a_fault_that_cannot_fire(
    change: dict[str, object], message: str, tmp_path: Path
) -> None:
    schedule = [KILL | change]
    (tmp_path / "plan.json").write_text(json.dumps({"seed": 1, "seconds": 1, "schedule": schedule}))
    replayed = CliRunner().invoke(campaign, ["replay", str(tmp_path)])
    assert replayed.exit_code == 2
    assert message in replayed.output


def test_plan_may_name_a_member_that_it_adds() -> None:
    plan = Plan(seed=1, schedule=read_faults("grow@0+3000,kill@2000+100:n4"))
    require_valid_plan(plan)


async def idle(world: tercet.SimulatedWorld) -> None:
    world.host("a")
    await trio.sleep(1)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("kill@0+10:b", "unknown host 'b'"),
        ("kill@0+10:leader", "unknown host 'leader'"),
        ("kill@0+10:self~send1", "its trigger needs a host"),
        ("kill@700000+10:a", "the run ends at 600 s"),
    ],
)
def test_world_rejects_a_fault_that_cannot_fire(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        tercet.SimulatedWorld(0, schedule=read_faults(text)).run(idle)


def test_world_rejects_a_played_fault_on_a_host_that_it_never_had() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        world.play(read_faults("kill@0+10:b"))
        await idle(world)

    with pytest.raises(ValueError, match="unknown host 'b'"):
        tercet.SimulatedWorld(0).run(test)


def test_replay_rejects_a_fault_after_the_end_of_the_test() -> None:
    test = tercet.simulate()(idle)
    invoke(test, replay_plan_text="0,kill@1500+10:a")
    with pytest.raises(ValueError, match=r"it starts at 1\.5 s, but the run ends at 1 s"):
        test()


def test_failing_replay_also_names_a_fault_that_could_not_fire() -> None:
    @tercet.simulate()
    async def test(world: tercet.SimulatedWorld) -> None:
        await idle(world)
        raise KeyError("lost")

    invoke(test, replay_plan_text="0,kill@0+10:b")
    with pytest.raises(KeyError) as caught:
        test()
    assert any("unknown host 'b'" in note for note in caught.value.__notes__)


def test_world_does_not_play_a_fault_after_its_time_limit() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("a")
        world.play(read_faults("kill@700000+10:a"))

    with pytest.raises(ValueError, match="the run ends at 600 s"):
        tercet.SimulatedWorld(0).run(test)
