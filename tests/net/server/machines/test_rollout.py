"""The decisions of a leader on the classes and the clocks of the members, and the times of its polls."""

from __future__ import annotations

import msgspec
import pytest
import trio

from tercet.core.auth.values import Identity
from tercet.core.group import Group
from tercet.core.rpc_errors import Status
from tercet.net.server.machines.rollout import RETRY_SECONDS
from tercet.net.statemachine.admin.operations import Operation
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.errors import NOT_ANNOUNCED
from tercet.net.statemachine.evolution.schema import stored_schemas
from tercet.net.statemachine.rows.clock import TOLERANCE_SECONDS
from tercet.net.statemachine.rows.layout import OPERATIONS, SCHEMAS, TIME, Time

from tests.support.net.statemachine.releases import run
from tests.support.net.statemachine.rollouts import CLASSES, COMMIT_INDEX, WALL, Cluster, in_virtual_time

ANONYMOUS = Identity("", 0)
UNREADABLE = "cannot read version 1"


def set_rows(cluster, group, rows):
    encoded = {key: msgspec.msgpack.encode(value) for key, value in rows.items()}
    cluster.machine.custom.groups[group] = Group(encoded)


def rejection(cluster, machine="shop"):
    active = stored_schemas(cluster.machine.custom.groups).get(machine)
    return cluster.leader.rejection(machine, active, ANONYMOUS)


def new_term(cluster):
    cluster[1].term += 1
    cluster.leader.reset()


# Classes. See ``Cluster`` for the notation.


@pytest.mark.parametrize(
    ("active", "words", "activations", "transfers", "outage"),
    [
        ("1", "1 1 1", "", [], None),
        ("1", "1 2 1", "", [], None),
        ("1", "2 1 1", "", [2], None),
        ("1", "- - 1", "", [3], None),
        ("1", "2 2 1", "2", [], None),
        ("1", "2 2 2", "2", [], None),
        ("1", "1 2 2", "", [2], None),
        ("1", "3 2 2", "", [2], None),
        ("1", "2", "2", [], None),
        ("1", "2 2 1 1", "", [3], None),
        ("1", "2 2 2 1 1", "2", [], None),
        ("1", "2 2! 1", "", [3], None),
        ("1", "2 2L 2L 1 1", "", [4], None),
        ("1", "2 3 - 1L", "", [], "no running voter"),
        ("1", "x x 1", "", [3], None),
        ("1", "x x x", "", [], UNREADABLE),
        ("1", "- - -", "", [], ""),
        ("1", "1o 1o 1", "o", [], None),
        ("1", "2o 2o 1", "2o", [], None),
        ("1", "1 1o 1o", "", [2], None),
        ("1", "1o o 1", "", [], None),
        ("1", "o o o", "", [], ""),
        ("", "1 1 -", "1", [], None),
        ("", "1 - -", "", [], None),
        ("", "1 2 3", "", [], None),
    ],
)
@in_virtual_time
async def test_leader_activates_or_follows_a_readable_class_of_a_majority(
    active, words, activations, transfers, outage
):
    async with Cluster(words, active).polling(1.5) as cluster:
        assert (cluster.activations(), cluster.transfers) == (activations, transfers)
        for member in cluster.values():
            if not member.is_down:
                causes = member.rollout.unavailable_machines()
                assert list(causes) == ["shop"] * bool(outage) and (outage or "") in causes.get("shop", "")
                assert member.gauges.get(("unavailable", "shop"), 0) == (outage is not None)
        assert cluster.leader.is_unavailable("shop") == bool(outage)


@in_virtual_time
async def test_members_that_lack_a_stored_class_still_upgrade_another():
    cluster = Cluster("o2 o2 o2")
    set_rows(cluster, SCHEMAS, dict.fromkeys((b"shop", b"old"), definition_of(CLASSES["1"]).schema))
    async with cluster.polling():
        assert cluster.activations() == "2" and cluster.leader.why_not_created("shop") == ""


@in_virtual_time
async def test_no_class_is_activated_or_followed_during_an_operation():
    for words in ("2 2 2", "- 1 1"):
        cluster = Cluster(words)
        set_rows(
            cluster, OPERATIONS, {b"shop": Operation("delete", 1, ""), b"old": Operation("delete", 2, "")}
        )
        async with cluster.polling():
            assert (cluster.activations(), cluster.transfers) == ("", [])
            assert not cluster[1].gauges.get(("unavailable", "shop"))


@pytest.mark.parametrize(
    ("state", "transfers"),
    [
        ({"matched": COMMIT_INDEX - 1000}, [2]),
        ({"matched": COMMIT_INDEX - 1001}, [3]),
        ({"matched": None}, [3]),
        ({"is_unfit": True}, [3]),
    ],
)
@in_virtual_time
async def test_leadership_goes_only_to_a_fit_voter_with_a_recent_log(state, transfers):
    cluster = Cluster("- 1 1")
    vars(cluster[2]).update(state)
    async with cluster.polling():
        assert cluster.transfers == transfers


@in_virtual_time
async def test_transfers_wait_for_all_responses_and_are_two_timeouts_apart():
    cluster = Cluster("2 1 1")
    cluster[3].delay = 0.5
    async with cluster.polling(0.4):
        assert cluster.transfers == []
        await trio.sleep(3)
        assert cluster.transfers == [2]
        await trio.sleep(0.2)
        assert cluster.transfers == [2, 2]


@in_virtual_time
async def test_first_poll_of_a_term_does_not_wait_for_a_slow_member():
    cluster = Cluster("2 2 1")
    cluster[3].delay = 5
    async with cluster.polling():
        assert cluster.activations() == "2" and cluster.leader.clock.offset == WALL
        assert cluster[1].change_count == 1 and not cluster[1].gauges
        await trio.sleep(7)
        assert cluster[1].change_count == 3  # the second poll has only one of its responses


@pytest.mark.parametrize("change", [{"is_leader": False}, {"term": 2}])
@in_virtual_time
async def test_response_from_an_earlier_term_decides_nothing(change):
    cluster = Cluster("2 2 2")
    cluster[2].delay = 0.5
    cluster[3].delay = 5
    async with cluster.polling():
        vars(cluster[1]).update(change)
        await trio.sleep(0.6)
        assert cluster[1].change_count == 0 and set(cluster.leader.deployed().get("shop", ())) <= {1}


@in_virtual_time
async def test_new_term_forgets_all_responses():
    async with Cluster("2o 2o x").polling() as cluster:
        assert (
            list(cluster.leader.deployed()["shop"]) == [1, 2, 3] and UNREADABLE in rejection(cluster).message
        )
        cluster[2].delay = cluster[3].delay = 5
        new_term(cluster)
        assert (cluster.leader.deployed(), cluster.activations(), cluster.leader.clock.offset) == (
            {},
            "",
            None,
        )
        assert UNREADABLE not in rejection(cluster).message
        assert rejection(cluster, "unknown").code == Status.FAILED_PRECONDITION
        cluster[2].delay = 0
        cluster[2].skew = 100
        await trio.sleep(0.2)
        assert cluster[2].poll_times == [0, 0.1] and cluster.leader.clock.offset is None


@in_virtual_time
async def test_member_that_fails_counts_neither_with_its_class_nor_with_its_clock():
    async with Cluster("2 2 1!").polling() as cluster:
        cluster[2].is_down = True
        cluster[1].skew = 1
        await trio.sleep(1)
        assert (cluster.activations(), cluster.leader.clock.offset) == ("", WALL)


# Failed activations.


@in_virtual_time
async def test_failed_activation_is_reported_and_retried_until_it_succeeds():
    async with Cluster("2 2 2").polling(0.5) as cluster:
        cluster.leader.record_problem("shop", "a secret")
        cluster[2].rollout.record_problem("shop", "another secret")
        await trio.sleep(RETRY_SECONDS - 0.1)
        assert cluster.activations() == "" and cluster.leader.is_unavailable("shop")
        assert "its activation has failed" in cluster[3].rollout.unavailable_machines()["shop"]
        assert rejection(cluster).message == "shop cannot be activated: a secret"
        await trio.sleep(1)
        assert cluster.activations() == "2"
        set_rows(cluster, SCHEMAS, {b"shop": definition_of(CLASSES["2"]).schema})
        await trio.sleep(2)
        assert cluster.activations() == "" and cluster.leader.problem("shop", ANONYMOUS) == "another secret"
        assert cluster[3].gauges["unavailable", "shop"] == 0


@pytest.mark.parametrize(
    ("words", "failed", "activations", "transfers"),
    [("1 2 2", 2, "", []), ("2 2 1", 2, "2", []), ("2 2 1", 1, "", [3]), ("2 2 2", 1, "", [])],
)
@in_virtual_time
async def test_failed_class_counts_only_for_a_leader_that_may_retry_it(words, failed, activations, transfers):
    cluster = Cluster(words)
    cluster[failed].rollout.record_problem("shop", "an error")
    async with cluster.polling():
        assert (cluster.activations(), cluster.transfers) == (activations, transfers)
        assert bool(cluster.leader.unavailable_machines()) == ("1" not in words)


@in_virtual_time
async def test_outage_of_a_new_class_is_found_during_the_rollout_of_another():
    cluster = Cluster("2o 2o 2o")
    cluster.leader.record_problem("other", "an error")
    async with cluster.polling():
        assert list(cluster.leader.unavailable_machines()) == ["other"]


@in_virtual_time
async def test_with_authentication_only_a_reader_of_the_state_gets_the_details():
    cluster = Cluster("x 2 3")
    cluster[2].rollout.record_problem("shop", "a secret")
    async with cluster.polling():
        assert "a secret" in rejection(cluster).message
        assert UNREADABLE in cluster.leader.unreadable_machines()["shop"]
        assert UNREADABLE in cluster.leader.unavailable_machines()["shop"]
        cluster.machine.auth.enabled = True
        await trio.sleep(1)
        assert "read permission" in rejection(cluster).message and "secret" not in rejection(cluster).message
        assert cluster.leader.problem("other", ANONYMOUS) == ""
        for causes in (cluster.leader.unreadable_machines(), cluster.leader.unavailable_machines()):
            assert "cannot read the stored state" in causes["shop"] and "data" not in causes["shop"]


@in_virtual_time
async def test_member_that_cannot_read_the_state_logs_that_once_and_forgets_its_failure():
    cluster = Cluster("1 xo -")
    cluster[2].rollout.record_problem("shop", "an error")
    async with cluster.polling(3.5):
        assert cluster[2].warnings("error") == [cluster[2].rollout.why_unreadable("shop")]
        assert [member.gauges.get(("unreadable", "shop")) for member in cluster.values()] == [0, 1, None]
        assert [list(member.rollout.unreadable_machines()) for member in cluster.values()] == [
            [],
            ["shop"],
            [],
        ]
        assert cluster[3].rollout.why_unreadable("shop") == cluster.leader.problem("shop", ANONYMOUS) == ""
        assert not cluster[1].lines


@in_virtual_time
async def test_outage_lasts_until_the_next_leader_has_heard_from_the_members():
    async with Cluster("2 3 - -L").polling(1.5) as cluster:
        cluster[4].delay = 5
        new_term(cluster)
        await trio.sleep(0.5)
        assert cluster[3].rollout.unavailable_machines() and not cluster.leader.is_unavailable("shop")
        await cluster[3].handler(msgspec.msgpack.encode({}))
        assert not cluster[3].rollout.unavailable_machines() and cluster[3].gauges["unavailable", "shop"] == 0


# Rejected calls.

RENAME = "or run 'tercetctl machine rename shop other'. If shop is another state machine, list its class too"
DELETE = ", or discard its data with 'tercetctl machine delete shop'"


@pytest.mark.parametrize(
    ("active", "words", "machine", "text", "is_unavailable"),
    [
        ("1", "1 1o -", "typo", "'typo'; available: other, shop", False),
        ("1", "- - -", "typo", "or with machines=[CLASS] in Python", False),
        ("", "1 - -", "shop", "check that the members are running, with --machine FILE.py:CLASS", False),
        ("1", "- - -", "shop", f"{NOT_ANNOUNCED}: start the members with the class of version 1", False),
        ("1", "2 3 -", "shop", "the class of version 1", True),
        ("1", "x x x", "shop", f"is unavailable: class Shop (version 4) {UNREADABLE}", True),
        ("1", "x x 1!", "shop", f"of version 1; class Shop (version 4) {UNREADABLE}", False),
        ("1", "o o -", "other", RENAME + DELETE, True),
        ("1", "o o 1", "other", RENAME, True),
        ("1", "o o - 1L", "other", RENAME, True),
        ("1", "o o -!", "other", RENAME, False),
        ("1", "o o - -", "other", "check that the members are running", False),
        ("1", "1o 1o o", "other", "check that the members are running", False),
    ],
)
@in_virtual_time
async def test_rejection_names_the_cause_and_whether_waiting_helps(
    active, words, machine, text, is_unavailable
):
    async with Cluster(words, active).polling() as cluster:
        error = rejection(cluster, machine)
        assert error.code == (Status.NOT_FOUND if machine == "typo" else Status.FAILED_PRECONDITION)
        assert text in error.message and (DELETE in error.message) == (DELETE in text)
        assert cluster.leader.is_unavailable(machine) == is_unavailable


@pytest.mark.parametrize(
    ("words", "may_create"),
    [("1o 1o -", True), ("1o o 1", False), ("1o 1o 1 1", False), ("1o 1oL 1 1", False), ("1o", True)],
)
@in_virtual_time
async def test_creation_needs_a_majority_that_also_has_each_stored_class(words, may_create):
    async with Cluster(words).polling() as cluster:
        assert cluster.leader.may_create("other", ["shop"]) == may_create
        assert cluster.leader.why_not_created("shop") == ""


@in_virtual_time
async def test_rejection_guesses_no_old_name_among_several():
    cluster = Cluster("o")
    set_rows(cluster, SCHEMAS, dict.fromkeys((b"a", b"b"), definition_of(CLASSES["1"]).schema))
    async with cluster.polling():
        assert (
            'stored a, b. If the class was renamed, declare it with name="OLD"'
            in rejection(cluster, "other").message
        )


@in_virtual_time
async def test_member_without_a_stored_class_warns_once_and_names_its_new_ones():
    members = Cluster("1o o -").values()
    for member in (*members, *members):
        member.rollout.warn_about_missing_classes()
    assert [member.warnings("machine") for member in members] == [[], ["shop"], ["shop"]]
    assert [list(member.rollout.uncreated_machines()) for member in members] == [[], ["other"], []]


# The time.


@pytest.mark.parametrize(
    ("words", "skews", "agreed", "warnings"),
    [
        ("1 1 1", (1, 0, -1), 1, []),
        ("1 1 1", (100, 0, 0), 0, [100]),
        ("1 1 1", (0, -100, 0), 0, [-100]),
        ("1 1 1", (0, TOLERANCE_SECONDS, 0), 0, []),
        ("1 1 1!", (100, 0, 0), 0, [100]),
        ("1 1 1 1", (100, 100, 0, 0), 0, [100, 100]),
        ("1 1L 1L 1 1", (0, 100, 100, 100, 0), 0, [100]),
        ("1 1! 1! 1L", (0, 0, 0, 0), None, []),
        ("1 1 1! 1!", (0, 0, 0, 0), None, []),
    ],
)
@in_virtual_time
async def test_time_is_the_latest_that_a_majority_of_the_voters_has_reached(words, skews, agreed, warnings):
    cluster = Cluster(words)
    for member, skew in zip(cluster.values(), skews, strict=True):
        member.skew = skew
    async with cluster.polling(2.5):
        assert cluster.leader.clock.offset == (None if agreed is None else WALL + agreed)
        assert cluster[1].warnings("offset_seconds") == warnings


@pytest.mark.parametrize(("skew", "agreed"), [(-TOLERANCE_SECONDS, WALL), (-100, None)])
@in_virtual_time
async def test_clocks_that_disagree_wait_for_the_remaining_member(skew, agreed):
    cluster = Cluster("1 1 1")
    cluster[2].skew = skew
    cluster[3].delay = 5
    async with cluster.polling():
        assert cluster.leader.clock.offset == agreed


@in_virtual_time
async def test_warning_about_a_clock_is_repeated_only_after_it_was_right():
    async with Cluster("1 1 1").polling(0.5) as cluster:
        for skew in (10.26, 20, 0, 30):
            cluster[2].skew = skew
            await trio.sleep(1)
        assert (
            cluster[1].warnings("offset_seconds") == [10.3, 30] and cluster[1].warnings("member") == ["2"] * 2
        )


@pytest.mark.parametrize(("ahead", "shift", "warnings"), [(50.26, 0, [50.3]), (50, 50, []), (-50, 0, [])])
@in_virtual_time
async def test_replicated_time_that_is_ahead_of_the_clocks_is_logged(ahead, shift, warnings):
    cluster = Cluster("1")
    await trio.sleep(10)
    set_rows(cluster, TIME, {b"": Time(WALL + 10 + ahead, shift)})
    async with cluster.polling(2.5):
        assert cluster[1].warnings("offset_seconds") == warnings


# The polls.


@in_virtual_time
async def test_leader_polls_each_second_and_sooner_for_a_call_or_for_the_time():
    async with Cluster("1 1 1").polling(1.05) as cluster:
        cluster.leader.wake()
        await trio.sleep(1)
        cluster.leader.wake(urgent=True)
        await trio.sleep(0.45)
        cluster.leader.wake(urgent=True)
        await trio.sleep(1.2)
        assert cluster[2].poll_times == [0, 1, 2, 2.1, 2.5, 3.5] and cluster[1].poll_times == []
    async with Cluster("1 1! 1!").polling(0.25) as cluster:
        assert cluster[2].poll_times == [3.7, 3.8, 3.9]


@pytest.mark.parametrize("reason", ["call", SCHEMAS, OPERATIONS])
@in_virtual_time
async def test_leader_without_classes_polls_only_for_a_call_or_for_stored_rows(reason):
    async with Cluster("- -", active="").polling(1) as cluster:
        cluster.leader.wake()
        await trio.sleep(1)
        if reason != "call":
            set_rows(cluster, reason, {})
        cluster.leader.wake(urgent=reason == "call")
        await trio.sleep(1.5)
        assert cluster[2].poll_times == ([2] if reason == "call" else [2, 3])


@in_virtual_time
async def test_member_polls_only_while_it_leads():
    async with Cluster("2 2").polling(0.5) as cluster:
        cluster[1].is_leader = False
        await trio.sleep(2)
        assert (cluster.activations(), cluster[2].poll_times) == ("", [0])
        cluster[1].is_leader = True
        new_term(cluster)
        await trio.sleep(0.01)
        assert cluster.activations() == "2"


@in_virtual_time
async def test_leader_warns_about_jobs_without_a_worker():
    cluster = Cluster("j", active="j")
    run(cluster.harness, lambda self: self.jobs.add(1, 1))
    async with cluster.polling(35):
        assert cluster[1].warnings("table") == ["jobs"]
