"""A member's feed and a mirror's draft, without a cluster: an exact draft always equals the table."""

from __future__ import annotations

from unittest.mock import patch

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from tercet.core import group
from tercet.core.group import Group
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.mirror.config import mirror_config
from tercet.net.client.mirror.draft import Draft
from tercet.net.server.services import machine_table_keys
from tercet.net.values.codec import encode

from tests.support.net.client.mirror import Flags


class Table:
    """The rows of ``Flags.users`` with their feed."""

    def __init__(self, prefix=None):
        self.config = mirror_config(Flags.users, prefix, 1)
        self.model = {}
        self.feed = machine_table_keys._Feed(1, Group(), with_values=True)
        self.draft = Draft(self.config)

    def write(self, changes):
        rows = self.feed.rows.copy()
        for key, value in changes.items():
            row_key = self.config.definition.tables["users"].key.encode_for_insert(key)
            if value is None:
                rows.discard(row_key)
                self.model.pop(key, None)
            else:
                rows[row_key] = encode(value)
                self.model[key] = value
        self.feed.advance(rows)

    async def fetch(self):
        response = self.feed.read(self.draft.request())
        await self.draft.apply(response)
        return response

    async def catch_up(self):
        responses = [await self.fetch()]
        while not self.draft.is_exact:
            responses.append(await self.fetch())
        return responses


def rows(tenant, count, user="ann"):
    return {(tenant, number): [user] for number in range(count)}


KEYS = st.tuples(st.sampled_from("abc"), st.integers(0, 5))
WRITES = st.dictionaries(KEYS, st.none() | st.lists(st.sampled_from(["ann", "bob"]), max_size=2), max_size=12)


@pytest.mark.costly
@given(st.lists(st.none() | WRITES, max_size=30), st.sampled_from([None, ("b",)]), st.sampled_from([1, 60]))
def test_exact_draft_equals_the_table_and_earlier_states_stay(steps, prefix, page_bytes):
    async def check():
        table = Table(prefix)
        published = []
        for step in [*steps, *[None] * 60]:
            if step is not None:
                table.write(step)
                continue
            await table.fetch()
            if table.draft.is_exact:
                expected = {
                    key: value for key, value in table.model.items() if key[:1] == (prefix or key[:1])
                }
                published.append((table.draft.state(), expected))
        assert table.draft.is_exact
        for state, expected in published:
            assert list(state.items()) == sorted(expected.items())

    limits = {"CHANGES_MAX": 4, "PAGE_KEYS": 3, "PAGE_BYTES": page_bytes}
    with patch.multiple(machine_table_keys, **limits), patch.object(group, "NODE_MAX", 4):
        trio.run(check)


@pytest.mark.parametrize(("rewrites", "reloads"), [(1, False), (2, True)])
async def test_reload_needs_more_changes_than_the_table_has_rows(monkeypatch, rewrites, reloads):
    monkeypatch.setattr(machine_table_keys, "CHANGES_MAX", 8)
    table = Table()
    table.write(rows("a", 100))
    await table.catch_up()
    for number in range(rewrites):
        table.write(rows("a", 100, f"user {number}"))
    responses = await table.catch_up()
    assert responses[0].is_first_page == reloads
    assert sum(len(response.present) for response in responses) == 100
    assert dict(table.draft.state()) == table.model


def test_feed_retains_a_bounded_number_of_changes(monkeypatch):
    monkeypatch.setattr(machine_table_keys, "CHANGES_MAX", 8)
    table = Table()
    for number in range(50):
        table.write(rows("a", 10, f"user {number}"))
        assert len(table.feed.changed_keys) <= 20


@pytest.mark.parametrize("page_bytes", [1000, 2**31])
async def test_response_ends_with_the_row_that_reaches_its_size(monkeypatch, page_bytes):
    monkeypatch.setattr(machine_table_keys, "PAGE_BYTES", 2000)
    table = Table()
    table.draft.page_bytes = page_bytes
    monkeypatch.setattr(machine_table_keys, "_PAGES_OF_CHANGES", 2)
    for user, count_max in (("a" * 400, 5), ("b" * 400, 10)):  # a listing, and then changes
        table.write(rows("a", 30, user))
        counts = [len(response.values) for response in await table.catch_up()]
        assert set(counts) == {3 if page_bytes == 1000 else count_max}


async def test_listing_omits_the_changes_that_a_later_page_has(monkeypatch):
    monkeypatch.setattr(machine_table_keys, "PAGE_KEYS", 10)
    table = Table()
    table.write(rows("a", 50))
    await table.fetch()
    table.write(rows("a", 50, "bob"))
    assert sum(len(response.present) for response in await table.catch_up()) == 50


@pytest.mark.parametrize("change", ["update", "deletion", "empty listing"])
async def test_each_kind_of_response_alone_replaces_the_state(change):
    table = Table()
    table.write(rows("a", 1))
    await table.catch_up()
    assert dict(table.draft.state()) == table.model
    table.write({("a", 0): ["bob"] if change == "update" else None})
    if change == "empty listing":  # another member responds
        table.feed = machine_table_keys._Feed(2, Group(), with_values=True)
    await table.catch_up()
    assert dict(table.draft.state()) == table.model


async def test_one_response_covers_all_changes_of_a_large_row():
    table = Table()
    await table.catch_up()
    for number in range(5):
        table.write(rows("a", 1, str(number) * table.draft.page_bytes))
    assert len(await table.catch_up()) == 1


async def test_draft_catches_up_with_large_rows_that_change_between_all_responses():
    table = Table()
    await table.catch_up()
    for number in range(10):
        table.write(rows("a", 3, str(number) * 200_000))
        table.draft.grow_after(await table.fetch())
    assert table.draft.is_exact


def test_pages_of_a_listing_do_not_raise_the_limit_for_changes():
    draft = Table().draft
    for _ in range(20):
        draft.grow_after(rpc.TableKeysResponse())
    assert draft.page_bytes == machine_table_keys.PAGE_BYTES
