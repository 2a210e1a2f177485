"""A leader's presence tables follow a real store, without Raft or Trio."""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import Any
from unittest.mock import patch

import pytest

import tercet
from tercet.core.mvcc.record import Event, make_record, make_tombstone
from tercet.core.mvcc.store import Store
from tercet.core.remote.keys import Address
from tercet.net.statemachine.evaluator import presence_feed
from tercet.net.statemachine.evaluator.presence_feed import KEYS_PER_ENTRY

from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.presence import Fleet, Ordinary, Recording, Session, Without


class Leader(Harness):
    """Writes the rows of instances into its store, as ``serve`` does."""

    def __init__(self, machine: type[Any] = Fleet) -> None:
        super().__init__(machine)
        self.store = self.member.store
        self.rows: dict[str, bytes] = {}  # by served key

    def write(self, deleted: Iterable[bytes] = (), put: Iterable[bytes] = (), lease: int = 7) -> int:
        """Apply one revision, and return it."""
        store = self.store
        revision = store.revision + 1
        events: list[Event] = []
        for row in deleted:
            events.append(Event(make_tombstone(row, revision, len(events)), store.latest(row)))
        for row in put:
            previous = store.latest(row)
            created = revision if previous is None else previous.create_revision
            events.append(Event(make_record(row, created, revision, len(events), 1, b"", lease), previous))
        store.advance(tuple(events))
        return revision

    def serve(self, *keys: str, service: str = "Session") -> int:
        former = [self.rows[key] for key in keys if key in self.rows]
        self.rows |= {key: Address(service, key, 1, self.store.revision).row() for key in keys}
        return self.write(former, [self.rows[key] for key in keys])

    def end(self, *keys: str) -> None:
        self.write([self.rows.pop(key) for key in keys])

    def settle(self) -> int:
        """Evaluate entries until none is needed, and return their number."""
        for entries in range(1000):
            due = self.evaluator.next_due
            if not self.evaluator.presence.has_work(self.store) and (due is None or due > self.time):
                return entries
            self.run()
        raise AssertionError("the table does not settle")

    def settled(self) -> tuple[dict[str, int], dict[str, list[int | None]]]:
        self.settle()
        return self.call("tokens"), self.call("runs")


def test_on_change_runs_before_the_requests_of_its_entry() -> None:
    leader = Leader()
    leader.settle()
    token = leader.serve("a/%ü\0")
    assert leader.call("runs") == {"a/%ü\0": [token]}


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_key_that_comes_and_goes_between_two_entries_is_reported_once(has_new_leader: bool) -> None:
    leader = Leader()
    leader.settle()
    leader.serve("a")
    leader.end("a")
    if has_new_leader:
        leader.restart()
    assert leader.settled() == ({}, {"a": [None]})
    leader.restart()
    assert leader.settled() == ({}, {"a": [None]})


def test_rows_that_stand_for_no_instance_are_ignored() -> None:
    leader = Leader()
    leader.settle()
    leader.write(put=[Address("Session", "unleased", 1, 1).row()], lease=0)
    leader.write(put=[b"tercet/serve/Session/malformed", Address("Session", "x" * 199, 1, 1).row()])
    leader.serve("other", service="Sessions")
    assert leader.settle() == 0
    leader.store.compact(leader.write(put=[b"other"]))
    assert leader.settled() == ({}, {})


def test_row_that_loses_its_lease_goes() -> None:
    leader = Leader()
    token = leader.serve("a")
    leader.settle()
    leader.write(put=[leader.rows["a"]])
    assert leader.settle() == 0
    leader.write(put=[leader.rows["a"]], lease=0)
    assert leader.settled() == ({}, {"a": [token, None]})


@pytest.mark.costly
def test_lease_with_many_keys_ends_in_bounded_entries_across_leaders() -> None:
    leader = Leader()
    leader.settle()
    keys = [f"k{number}" for number in range(10 * KEYS_PER_ENTRY)]
    token = leader.serve(*keys)
    assert leader.settle() == 10
    leader.end(*keys)
    for entry in range(1, 11):
        leader.run()
        assert len(leader.state().get("fleet.online", ())) == len(keys) - entry * KEYS_PER_ENTRY
        leader.restart()
    assert leader.settled() == ({}, {key: [token, None] for key in keys})


def test_change_and_new_leader_read_no_other_key() -> None:
    leader = Leader()
    leader.serve(*map(str, range(600)))
    leader.settle()
    with patch.object(Store, "select", autospec=True, side_effect=Store.select) as select:
        leader.serve("7")
        leader.settle()
        leader.restart()
        leader.settle()
    assert [call.args[1] for call in select.call_args_list] == [b"tercet/serve/Session/7/"]


def test_other_writes_need_an_entry_only_to_store_the_cursor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(presence_feed, "_REVISIONS_UNSTORED_MAX", 100)
    leader = Leader()
    leader.settle()
    entries = 0
    for _ in range(250):
        leader.write(put=[b"other"])
        entries += leader.settle()
    assert entries == 2


def test_partly_applied_revision_is_not_read() -> None:
    leader = Leader()
    leader.settle()
    token = leader.serve("a")
    leader.store.advancing = True
    assert leader.settled() == ({}, {})
    leader.store.advancing = False
    assert leader.settled() == ({"a": token}, {"a": [token]})


def test_failing_on_change_is_retried_and_a_change_ends_its_suspension() -> None:
    leader = Leader()
    leader.call("set_failing", True)
    leader.serve("suspended")
    for _ in range(25):
        leader.settle()
        leader.time += 100
    retried = leader.serve("retried")
    leader.call("set_failing", False)
    leader.time += 1
    assert leader.settled()[1] == {"retried": [retried]}
    leader.end("suspended")
    assert leader.settled()[1] == {"retried": [retried], "suspended": [None]}


def test_full_database_changes_the_table_and_keeps_on_change_waiting() -> None:
    leader = Leader()
    token = leader.serve("a")
    leader.settle()
    leader.room = 0
    leader.serve("b" * 100)
    leader.end("a", "b" * 100)
    leader.settle()
    assert leader.call("tokens") == {}
    leader.room = 1 << 20
    leader.time += 2
    assert leader.settled() == ({}, {"a": [token, None], "b" * 100: [None]})


@pytest.mark.parametrize("seed", range(6))
def test_table_follows_random_changes_leaders_and_compactions(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(presence_feed, "KEYS_PER_ENTRY", 2)
    monkeypatch.setattr(presence_feed, "_SKIPPED_PER_STEP", 3)
    rng = random.Random(seed)
    leader = Leader()
    tokens: dict[str, int] = {}
    unreported: dict[str, int] = {}  # for each changed key, its runs of ``on_change`` before the change
    for _ in range(150):
        keys = rng.sample("abcdefgh", rng.randint(1, 5))
        action = rng.choice(["serve", "end", "other", "run", "run", "restart", "compact", "settle"])
        if action == "end":
            keys = [key for key in keys if tokens.pop(key, None)]
            leader.end(*keys)
        elif action == "serve":
            tokens |= dict.fromkeys(keys, leader.serve(*keys))
        elif action == "other":
            leader.write(put=[key.encode() for key in keys])
        elif action == "compact" and leader.store.compacted < leader.store.revision:
            leader.store.compact(leader.store.revision)
            leader.store.purge(1000)
            unreported.clear()  # a key may have come and gone unseen
        elif action == "settle":
            online, runs = leader.settled()
            assert online == tokens
            assert {key: seen[-1] for key, seen in runs.items() if seen[-1]} == tokens
            assert [key for key, count in unreported.items() if len(runs.get(key, ())) <= count] == []
            unreported.clear()
        elif action != "compact":
            getattr(leader, action)()
        if action in ("serve", "end"):
            codec = leader.definition.tables["seen"]
            seen = codec.open(leader.evaluator._rows[codec.group], None)
            unreported |= {key: len(seen.get(key, ())) for key in keys}


# ---- class changes


def test_added_field_gets_the_served_keys_and_a_rollback_deletes_it() -> None:
    leader = Leader(Without)
    token = leader.serve("a", "b")
    assert not leader.deploy(Fleet)
    assert leader.settled() == ({"a": token, "b": token}, {"a": [token], "b": [token]})
    assert not leader.deploy(Without)
    assert leader.state().keys() == {"fleet", "fleet.seen"}
    leader.end("a")
    assert not leader.deploy(Fleet)
    assert leader.settled()[0] == {"b": token}


def test_new_version_needs_no_upgrade_to_remove_the_field() -> None:
    class Removed(Without, name="fleet", version=2):
        pass

    assert not Leader().deploy(Removed)


def test_renamed_field_keeps_its_keys_and_misses_no_change() -> None:
    class Renamed(Without, name="fleet"):
        present: tercet.Table[str, int] = tercet.presence(Session, on_change="note", formerly="online")

        @tercet.command
        def note(self, key: str) -> None:
            self.seen.setdefault(key, []).append(self.present.get(key))

    leader = Leader()
    token = leader.serve("stays")
    leader.settle()
    leader.serve("brief")
    leader.end("brief")
    assert not leader.deploy(Renamed)
    leader.settle()
    assert leader.call("runs") == {"stays": [token], "brief": [None]}


def test_retargeted_field_replaces_its_keys() -> None:
    class Hubs(Recording, tercet.StateMachine, name="fleet"):
        online: tercet.Table[str, int] = tercet.presence("Hub", on_change="changed")

    leader = Leader()
    session = leader.serve("session")
    hub = leader.serve("hub", service="Hub")
    leader.settle()
    assert not leader.deploy(Hubs)
    assert leader.settled() == ({"hub": hub}, {"session": [session, None], "hub": [hub]})


def test_ordinary_table_becomes_a_presence_table_only_in_an_upgrade() -> None:
    class Upgraded(Fleet, name="fleet", version=2):
        def upgrade(self, version: int) -> None:
            assert not self.online
            self.seen.update({key: [number] for key, number in self.former_value("online").items()})

    class Writing(Fleet, name="fleet", version=2):
        def upgrade(self, version: int) -> None:
            self.online = self.former_value("online")

    leader = Leader(Ordinary)
    leader.call("add", "stored")
    token = leader.serve("served")
    assert "online has stored data, which a presence table would replace" in leader.deploy(Fleet)
    assert "is a presence table" in leader.deploy(Writing)
    assert not leader.deploy(Upgraded)
    assert leader.settled() == ({"served": token}, {"stored": [1], "served": [token]})


def test_presence_table_that_becomes_an_ordinary_one_starts_empty() -> None:
    leader = Leader()
    leader.serve("served")
    leader.settle()
    assert not leader.deploy(Ordinary)
    leader.call("add", "stored")
    leader.serve("later")
    assert leader.settled()[0] == {"stored": 1}
