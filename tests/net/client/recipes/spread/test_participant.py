"""The lease, the claims and the status rows of one node."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import trio

import tercet
from tercet.core.rpc_errors import (
    NO_SPACE,
    PERMISSION_DENIED,
    TOO_MANY_OPERATIONS,
)
from tercet.net.client.holding.lease import REVOKE_SECONDS
from tercet.net.client.recipes.spread import participant
from tercet.net.client.recipes.spread.claim import Claim
from tercet.net.client.recipes.spread.participant import KEY_BYTES_MAX, KEYS_MAX, PAUSE_SECONDS, Participant
from tercet.net.client.recipes.spread.runner import Runner
from tercet.net.client.rpc.values import Delete, KeyValue, Put
from tercet.net.common.task_events import Reason

from tests.support.net.client.recipes import (
    LONG_TTL,
    Block,
    RecipeEnv,
    recipe_test,
    settle,
)
from tests.support.net.client.spread import PREFIX, Tasks, until

NO_LEADER = tercet.Unavailable("no leader")


class Node(Tasks):
    """A participant that runs a task for each claim. The node "x" uses the observed client."""

    def __init__(self, env: RecipeEnv, name: str, keys: Any, ttl: int = LONG_TTL) -> None:
        super().__init__()
        self.has_access = True
        self.claims: dict[str, Claim] = {}  # the latest of each key
        self.runner = Runner(env.client.world, "work", name, partial(self.run, name), has_table=False)
        client = env.client if name == "x" else env.rpc
        self.participant = Participant(client, self.runner, keys, self._serve, ttl, lambda: self.has_access)
        self.block: Block

    async def _serve(self, key: str, claim: Claim) -> None:
        self.claims[key] = claim
        await self.run(self.runner.node, key, claim)

    @property
    def keys(self) -> str:
        assert not self.overlaps
        return "".join(sorted(task.key for task in self.running))


async def join(env: RecipeEnv, name: str = "x", keys: str = "a", ttl: int = LONG_TTL) -> Node:
    node = Node(env, name, list(keys), ttl)
    node.block = await env.enter(node.participant.hold())
    return node


async def rows(env: RecipeEnv, kind: str = "") -> list[KeyValue[str]]:
    return list(await env.other.range(prefix=PREFIX + kind))


async def placement(env: RecipeEnv) -> tercet.Placement:
    return await tercet.Spread(env.rpc, "work", "").placement()


@recipe_test
async def test_limits_of_the_arguments(env: RecipeEnv, monkeypatch: pytest.MonkeyPatch) -> None:
    many = [str(number) for number in range(KEYS_MAX)]
    for valid in ([], many, ["k" * KEY_BYTES_MAX]):
        Node(env, "x", valid)
    for wrong_type in ("ab", b"", 5, [1]):
        with pytest.raises(TypeError, match="key"):
            Node(env, "x", wrong_type)
    for invalid in (["a", "a"], [""], ["k" * (KEY_BYTES_MAX + 1)], [*many, "a"]):
        with pytest.raises(ValueError):
            Node(env, "x", invalid)
    for name, node, ttl in [("", "x", 1), ("work", "", 1), ("work", "x", 0)]:
        with pytest.raises(ValueError):
            env.db.spread(name, ["a"], Tasks().run, "x", node=node, ttl=ttl)
    monkeypatch.setattr(participant, "LISTING_BYTES_MAX", len('{"node": "x", "keys": ["a"]}'))
    Node(env, "x", ["a"])
    with pytest.raises(ValueError):
        Node(env, "x", ["ab"])


@recipe_test
async def test_node_sends_only_the_necessary_requests(env: RecipeEnv) -> None:
    x = await join(env, keys="ab")
    assert (x.block.state, x.keys) == ("inside", "ab")
    assert sorted(env.client.take_calls()) == ["LeaseGrant", "Range", "Txn", "Txn", "Watch"]
    assert len(env.client.events) == 2
    y = await join(env, "y", "ab")
    await trio.sleep(1)
    assert (sorted(x.keys + y.keys), env.client.take_calls()) == (["a", "b"], ["Txn", "Txn"])
    await x.block.leave()
    assert (x.block.state, y.keys, env.log.warnings) == ("left", "ab", [])
    assert [event.reason for event in env.task_events] == [Reason.REBALANCED, Reason.LEFT]
    assert {claim.reason for claim in x.claims.values()} == {Reason.REBALANCED, Reason.LEFT}


@pytest.mark.parametrize(
    ("error", "is_raised"),
    [
        (PERMISSION_DENIED, True),
        (tercet.ClusterMismatch("other"), True),
        (NO_SPACE, False),
        (NO_LEADER, False),
    ],
)
@recipe_test
async def test_first_attempt_raises_only_what_a_retry_cannot_fix(
    env: RecipeEnv, error: Exception, is_raised: bool
) -> None:
    env.client.errors["Txn"] = [error]
    x = await join(env)
    assert (x.block.state, x.keys) == (type(error) if is_raised else "inside", "")
    await trio.sleep(PAUSE_SECONDS)
    assert (x.keys, len(env.log.warnings)) == (("", 0) if is_raised else ("a", 1))


@recipe_test
async def test_lost_responses_cause_no_new_lease_and_no_warning(env: RecipeEnv) -> None:
    env.client.loses_responses = True
    x = await join(env)
    await trio.sleep(0.5)
    assert (x.keys, env.client.calls.count("LeaseGrant"), env.log.warnings) == ("a", 1, [])


@pytest.mark.parametrize("error", [NO_LEADER, NO_SPACE, PERMISSION_DENIED])
@recipe_test
async def test_failed_read_stops_the_tasks_only_if_access_is_denied(env: RecipeEnv, error: Exception) -> None:
    x = await join(env)
    claim = x.claims["a"]
    env.client.errors["Range"] = [error]
    env.client.errors["LeaseGrant"] = [PERMISSION_DENIED]
    await env.reset_connections()
    assert not env.client.errors["Range"] and env.client.calls.count("Range") <= 3
    await trio.sleep(1)
    assert (x.block.state, x.keys, bool(env.log.warnings)) == ("inside", "a", error is not NO_LEADER)
    assert claim.reason is (Reason.ACCESS_DENIED if error is PERMISSION_DENIED else None)


@recipe_test
async def test_transactions_are_halved_down_to_one_write(
    env: RecipeEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(participant, "BATCH_SIZE", 8)
    env.client.errors["Txn"] = [None, *[TOO_MANY_OPERATIONS] * 4]
    x = await join(env, keys="abcdefghi")
    assert [len(request.success) for request in env.client.requests["Txn"][1:]] == [8, 4, 2, 1]
    await until(lambda: x.keys == "abcdefghi", 1)


@recipe_test
async def test_other_errors_keep_the_size_of_transactions(
    env: RecipeEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(participant, "BATCH_SIZE", 2)
    env.client.errors["Txn"] = [None, NO_LEADER]
    await join(env, keys="ab")
    await trio.sleep(PAUSE_SECONDS)
    assert [len(request.success) for request in env.client.requests["Txn"][1:]] == [2, 2]


@pytest.mark.parametrize("change", ["delete", "overwrite", "recreate", "revoke"])
@recipe_test
async def test_lost_claim_is_replaced_after_its_task_has_ended(env: RecipeEnv, change: str) -> None:
    x = await join(env)
    x.cleanup_seconds = 0.6
    claim = x.claims["a"]
    with env.client.delaying("events"):
        if change == "revoke":
            await env.rpc.lease_revoke(claim.lease.id)
        else:
            await env.rpc.txn((), [Put(claim.key) if change == "overwrite" else Delete(claim.key)])
        if change == "recreate":  # by a late request, between two reads
            await env.rpc.put(claim.key, b"", lease=claim.lease.id)
            env.client.rotate()
            await trio.sleep(0.5)
    await settle()
    assert claim.is_deleted
    assert claim.reason is (Reason.LEASE_ENDED if change == "revoke" else Reason.CLAIM_DELETED)
    await trio.sleep(0.3)
    assert not await rows(env, "" if change == "revoke" else "owners/")
    await trio.sleep(0.4)
    assert (x.keys, len(x.started)) == ("a", 2) and x.claims["a"].revision > claim.revision
    assert env.client.calls.count("Txn") <= 4


@recipe_test
async def test_node_without_its_listing_releases_its_keys_and_joins_again(env: RecipeEnv) -> None:
    x = await join(env)
    claim = x.claims["a"]
    env.client.errors["LeaseRevoke"] = [NO_LEADER]
    await env.other.delete(prefix=PREFIX + "nodes/")
    await trio.sleep(0.5)
    assert claim.lost and claim.reason is not Reason.LEASE_ENDED
    assert (x.keys, list(await env.rpc.leases())) == ("a", [x.claims["a"].lease.id])


@recipe_test
async def test_node_without_access_keeps_its_keys_for_at_most_one_ttl(env: RecipeEnv) -> None:
    x = await join(env, ttl=2)
    x.cleanup_seconds = 4.5
    x.has_access = False
    await trio.sleep(2)
    assert x.claims["a"].reason is Reason.ACCESS_DENIED and await rows(env, "owners/")
    await trio.sleep(2)
    assert not await rows(env) and env.client.calls.count("LeaseGrant") == 1
    x.has_access = True
    x.cleanup_seconds = 0
    await until(lambda: len(x.started) == 2, 2)


@pytest.mark.parametrize("end", [Block.leave, Block.cancel])
@recipe_test
async def test_leaving_node_keeps_its_key_during_a_slow_cleanup(env: RecipeEnv, end: Any) -> None:
    x = await join(env, ttl=2)
    y = await join(env, "y")
    x.cleanup_seconds = 3
    await end(x.block)
    await trio.sleep(0.8)
    assert await placement(env) == tercet.Placement(["y", "x"], {"a": "x"})
    await trio.sleep(1.9)
    assert await placement(env) == tercet.Placement(["y", "x"], {"a": "x"}, stopping={"a": "left"})
    await trio.sleep(0.3)
    assert (x.block.state, x.claims["a"].reason, y.keys) == ("left", Reason.LEFT, "a")


@recipe_test
async def test_status_of_a_slow_cleanup_ends_with_it(env: RecipeEnv) -> None:
    tasks = Tasks()
    tasks.cleanup_seconds = 3
    block = await env.enter(env.db.spread("work", ["a", "b"], tasks.run, "x", ttl=LONG_TTL))
    await env.other.delete(PREFIX + "owners/a")
    await trio.sleep(2.2)
    assert ((await placement(env)).stopping, len(env.log.warnings)) == ({"a": "claim-deleted"}, 1)
    tasks.cleanup_seconds = 0
    await trio.sleep(1)
    assert not await rows(env, "status/") and tasks.shares() == {"x": 2}
    await block.leave()
    assert len(env.log.warnings) == 1  # no repetition was suppressed


@recipe_test
async def test_cancelled_node_tries_only_once_to_revoke_its_lease(env: RecipeEnv) -> None:
    x = await join(env)
    with env.client.delaying("LeaseRevoke"):
        await x.block.cancel()
        await trio.sleep(REVOKE_SECONDS)
        assert x.block.state == "left"


@pytest.mark.parametrize("delayed", ["Txn", "events"])
@recipe_test
async def test_node_that_leaves_while_it_joins_starts_no_task(env: RecipeEnv, delayed: str) -> None:
    with env.client.delaying(delayed):
        x = await join(env)
        await x.block.cancel()
    await settle()
    assert (x.started, await rows(env)) == ([], [])


@recipe_test
async def test_late_claim_of_a_key_that_has_moved_starts_no_task(env: RecipeEnv) -> None:
    x = await join(env)
    await env.other.put(PREFIX + "owners/b", "", lease=x.claims["a"].lease)
    await settle()
    assert (list(x.claims), len(await rows(env, "owners/"))) == (["a"], 1)


@recipe_test
async def test_failed_comparison_waits_for_the_change_that_has_caused_it(env: RecipeEnv) -> None:
    with env.client.delaying("events"):
        with env.client.delaying("Range response"):
            x = await join(env)
            await env.other.put(PREFIX + "owners/a", "no lease")
            await env.other.put("unrelated", "")
        await settle()
        assert (env.client.calls.count("Txn"), await env.other.get(PREFIX + "owners/a")) == (2, "no lease")
    await settle()
    assert x.keys == "a"


@recipe_test
async def test_node_reads_a_write_that_its_watch_does_not_deliver(env: RecipeEnv) -> None:
    with env.client.delaying("events"):
        x = await join(env, ttl=3)
        await trio.sleep(0.8)
        assert x.keys == ""
        await trio.sleep(0.2)
        assert x.keys == "a"


@pytest.mark.parametrize(("names", "reads"), [("x", 3), ("xy", 2)])
@recipe_test
async def test_periodic_reads_are_rarer_with_more_nodes(
    env: RecipeEnv, monkeypatch: pytest.MonkeyPatch, names: str, reads: int
) -> None:
    monkeypatch.setattr(participant, "RECHECK_SECONDS", 0.9)
    for name in names:
        await join(env, name)
    await trio.sleep(2.5)
    assert env.client.calls.count("Range") == reads


@recipe_test
async def test_node_settles_after_its_ttl_or_after_a_departure(env: RecipeEnv) -> None:
    x = await join(env, ttl=2)
    y = await join(env, "y")
    x.participant.decline("b", "OSError")
    await trio.sleep(1.5)
    assert len(await rows(env, "status/")) == 1
    await trio.sleep(1)
    _failing, settled = await rows(env, "status/")
    await env.other.put(settled.key, "")
    await settle()
    assert [row.lease for row in await rows(env, "status/")] == [settled.lease] * 2
    await x.block.leave()
    assert [row.lease for row in await rows(env, "status/")] == [y.claims["a"].lease.id]


@recipe_test
async def test_declined_key_moves_only_to_a_willing_node(env: RecipeEnv) -> None:
    x = await join(env)
    assert not x.participant.decline("a", "OSError")
    y = await join(env, "y", ttl=2)
    assert not x.started[0].held.lost
    assert x.participant.decline("a", "KeyError")
    x.claims["a"].lose(Reason.REBALANCED)
    await settle()
    assert (y.keys, (await placement(env)).failing) == ("a", {"a": {"x": "OSError"}})
    await trio.sleep(2.5)  # y settles
    assert (await placement(env)).failing == {}


@recipe_test
async def test_declines_double_up_to_a_limit_and_start_over_after_a_pause(
    env: RecipeEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(participant, "DECLINE_SECONDS", 0.3)
    monkeypatch.setattr(participant, "DECLINE_SECONDS_MAX", 0.9)
    x = await join(env)
    for pause, seconds in [(0, 0.3), (0, 0.6), (0, 0.9), (1, 0.3)]:
        await trio.sleep(pause)
        x.participant.decline("a", "OSError")
        await trio.sleep(seconds - 0.1)
        for is_declined in (True, False):
            await env.other.put(PREFIX + "wake-up", "")
            await settle()
            assert bool((await placement(env)).failing) == is_declined


@pytest.mark.parametrize("error", [TypeError, SystemExit])
@recipe_test
async def test_error_of_one_claim_ends_the_block_and_all_tasks(
    env: RecipeEnv, error: type[BaseException]
) -> None:
    async def serve(key: str, claim: Claim) -> None:
        await trio.sleep(0.1 if key == "a" else 5)
        raise error

    runner = Node(env, "x", []).runner
    started_at = trio.current_time()
    with pytest.RaisesGroup(error, allow_unwrapped=True, flatten_subgroups=True):
        async with Participant(env.client, runner, ["a", "b"], serve, 5, lambda: True).hold():
            await trio.sleep(5)
    assert trio.current_time() < started_at + 1 and not await rows(env)


@recipe_test
async def test_node_collects_changes_for_longer_with_more_nodes(
    env: RecipeEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(participant, "_COLLECT_SECONDS", 0.2)
    assert (await join(env, "y", "b")).keys == "b"
    await join(env, "z", "c")
    x = await join(env)
    await trio.sleep(0.2)
    assert x.keys == ""
    await trio.sleep(0.2)
    assert x.keys == "a"
    await env.other.delete(PREFIX + "owners/a")
    await settle()
    assert x.keys == ""  # a loss does not wait


@recipe_test
async def test_node_that_leaves_during_a_write_deletes_its_listing_first(env: RecipeEnv) -> None:
    x = await join(env)
    await join(env, "y")
    with env.client.delaying("Txn response"):
        x.participant.decline("b", "OSError")
        await trio.sleep(0.5)
        await x.block.leave()
    await settle()
    assert (await placement(env)).moves == {"a": ("x", "left")}


@pytest.mark.parametrize("error", [NO_SPACE, PERMISSION_DENIED, None])
@recipe_test
async def test_check_for_space_waits_out_an_outage(env: RecipeEnv, error: Exception | None) -> None:
    env.client.errors["Txn"] = [NO_LEADER, tercet.OutcomeUnknown("no response"), error]
    assert await Node(env, "x", []).participant.is_database_full() == (error is NO_SPACE)
    assert not await rows(env)
