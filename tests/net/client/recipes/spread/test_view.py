"""The placement, the assignment and the moves that follow from the rows of a block."""

from __future__ import annotations

import json

import pytest

import tercet
from tercet.net.client.recipes.spread.view import Owner, View
from tercet.net.client.rpc.values import Delete, Put
from tercet.net.common.task_events import Reason

from tests.support.net.client.recipes import (
    LONG_TTL,
    RecipeEnv,
    recipe_test,
)
from tests.support.net.client.spread import PREFIX

X, Y, Z = 1, 2, 3
NAMES = {X: "x", Y: "y", Z: "z"}


def put(path: str, node: int, value: str = "") -> Put:
    return Put((PREFIX + path).encode(), value.encode(), node)


def listing(node: int, keys: str = "ab") -> Put:
    return put(f"nodes/{node}", node, json.dumps({"node": NAMES[node], "keys": list(keys)}))


def claim(node: int, key: str, **fields: object) -> Put:
    return put(f"owners/{key}", node, json.dumps({"node": NAMES[node], **fields}))


def status(node: int, path: str, value: str = "") -> Put:
    return put(f"status/{node}/{path}", node, value)


def delete(row: Put) -> Delete:
    return Delete(row.key)


class Rows:
    """Writes rows, and updates ``view`` from a watch or with a read."""

    def __init__(self, env: RecipeEnv, source: str = "watch") -> None:
        self.view = View(env.rpc, "work")
        self._rpc = env.rpc
        self._source = source

    async def write(self, *writes: Put | Delete) -> None:
        if not self.view.revision:
            for node in NAMES:
                await self._rpc.lease_grant(LONG_TTL, lease_id=node)
        revision = (await self._rpc.txn((), writes)).header.revision
        if self._source == "read":
            await self.view.read()
        else:
            start, end = self.view.span
            async with self._rpc.watch(start, range_end=end, start_revision=revision) as watch:
                self.view.apply((await watch.receive()).events)
        assert self.view.revision == revision


@pytest.mark.parametrize("source", ["watch", "read"])
@recipe_test
async def test_placement(env: RecipeEnv, source: str) -> None:
    rows = Rows(env, source)
    await rows.write(listing(Y, "a"))
    await rows.write(listing(X), put("nodes/3", Z, "damaged"), status(Z, "failing/a", "OSError"))
    assert rows.view.placement() == tercet.Placement(["y", "x"], {})
    assert (rows.view.willing_nodes("a"), rows.view.willing_nodes("b")) == ({X, Y}, {X})
    failing = status(X, "failing/a", "KeyError")
    await rows.write(
        claim(Y, "a", move=["x", "failed"]),
        put("owners/b", Z, "foreign"),
        failing,
        delete(status(Z, "failing/a")),
        status(Z, "stopping/b", "left"),
    )
    placement = rows.view.placement()
    assert placement == tercet.Placement(
        ["y", "x", "foreign"], {"a": "y", "b": "foreign"}, {"a": {"x": "KeyError"}}, {"b": "left"}
    )
    assert (placement.moves, rows.view.willing_nodes("a")) == ({"a": ("x", "failed")}, {Y})
    await rows.write(put("owners/b", 0), delete(claim(Y, "a")), delete(listing(Y)), delete(failing))
    assert rows.view.placement() == tercet.Placement(["x"], {}, {}, {"b": "left"})


@pytest.mark.parametrize("source", ["watch", "read"])
@recipe_test
async def test_reason_of_a_move(env: RecipeEnv, source: str) -> None:
    unlist, release, release_other = map(delete, [listing(X), claim(X, "a"), claim(X, "b")])
    histories: list[tuple[Reason, list[list[Put | Delete]]]] = [
        (Reason.LEASE_ENDED, [[unlist, release, release_other]]),
        (Reason.REBALANCED, [[release]]),
        (Reason.REBALANCED, [[release], [unlist]]),
        (Reason.LEFT, [[unlist], [release, release_other]]),
        (Reason.LEFT, [[unlist, release]]),
        (Reason.FAILED, [[status(X, "failing/a"), release]]),
    ]
    rows = Rows(env, source)
    await rows.write(listing(Y))
    assert rows.view.next_owner("a", "y") == Owner("y")
    for reason, revisions in histories:
        await rows.write(listing(X), claim(X, "a"), claim(X, "b"))
        for writes in revisions:
            await rows.write(*writes)
        assert rows.view.next_owner("a", "y") == Owner("y", ("x", reason))
        assert rows.view.next_owner("a", "x") == Owner("x")
    await rows.write(unlist, release_other, delete(listing(Y)))
    await rows.view.read()
    assert (rows.view.next_owner("a", "y"), rows.view.claims) == (Owner("y"), {})


@recipe_test
async def test_assignment_stays_only_while_the_changes_follow_it(env: RecipeEnv) -> None:
    rows = Rows(env)
    await rows.write(listing(X))
    changes: list[tuple[Put | Delete, bool]] = [
        (claim(X, "a"), True),
        (claim(Y, "b"), False),
        (delete(claim(Y, "b")), True),
        (delete(claim(X, "a")), False),
        (status(X, "settled"), False),
        (listing(Y), False),
        (delete(listing(Y)), False),
    ]
    for write, stays in changes:
        assert rows.view.reassign(X) == ["a", "b"]
        await rows.write(write)
        assert (rows.view.assignment is not None) == stays
    await rows.write(status(X, "failing/a"))
    assert rows.view.reassign(X) == ["b", "a"]


@recipe_test
async def test_view_reports_settled_nodes_and_departures_but_no_expiry(env: RecipeEnv) -> None:
    rows = Rows(env)
    settled: list[int] = []
    leaving: list[int] = []
    rows.view = View(env.rpc, "work", on_settled=settled.append, on_leaving=leaving.append)
    await rows.write(listing(X), listing(Y), claim(X, "a"), claim(Y, "b"))
    await rows.write(status(X, "settled"), status(Y, "failing/a"))
    await rows.write(delete(listing(X)), delete(claim(X, "a")), delete(listing(Y)))
    assert (settled, leaving) == ([X], [Y])


@recipe_test
async def test_changes_wait_out_an_outage_at_their_start(env: RecipeEnv) -> None:
    env.client.errors["Range"] = [tercet.Unavailable("no leader")]
    work = tercet.Spread(env.client, "work", "x")
    assert (work.node, await anext(work.changes())) == ("x", tercet.Placement([], {}))
