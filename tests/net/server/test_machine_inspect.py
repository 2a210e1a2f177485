"""The Inspect RPC: previews of values, pages, bounded work, permissions and linearizability."""

from __future__ import annotations

import json
from datetime import UTC, date, datetime
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.msgpack import Ext, encode

import tercet
from tercet.core.errors import TercetError
from tercet.core.group import Group
from tercet.core.mvcc.incremental import finish
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto import auth_pb2, rpc_pb2
from tercet.core.wire.proto.machines_pb2 import InspectRequest, InspectResponse, ResetTimeRequest
from tercet.net.statemachine.admin.inspection import LIMIT_MAX, RESPONSE_BYTES, inspect, read_stored_value
from tercet.net.statemachine.admin.preview import CUT, PREVIEW_BYTES, preview
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.evolution.schema import Plan, Schema
from tercet.net.statemachine.rows.layout import SCHEMAS, TIME, Time, Timer, event_key
from tercet.net.statemachine.rows.table_keys import KeyCodec
from tercet.net.values.shape import shape_of, table_shape
from tercet.sim.faults.operator import call_unary

from tests.support.core.steps import calls_per_step
from tests.support.e2e.shop_machine import Shop
from tests.support.net.client.world import ClusterEnv, with_cluster

OPTIONS = {"machines": (definition_of(Shop),), "bcrypt_cost": 4}
PARTS = {"items": {"field": "d"}, "timers": {"part": "TIMERS"}, "events": {"part": "EVENTS"}}

_FIELDS = {"d": table_shape(int, shape_of(str)), "n": shape_of(int)}
_SCHEMA = Schema(3, _FIELDS, stored=Plan(Schema(3, _FIELDS), None).new_fields)


class Point(msgspec.Struct, frozen=True):
    x: int


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        (b"\x00\xff", "AP8="),
        ([float("nan"), float("inf"), float("-inf")], ["NaN", "Infinity", "-Infinity"]),
        ({1: "a", "b": 2}, {"1": "a", "b": 2}),
        ({1: "a", "1": "b"}, [[1, "a"], ["1", "b"]]),
        ({(1, "a"): None, Point(2): True}, [[[1, "a"], None], [{"x": 2}, True]]),
        (datetime(2030, 1, 2, tzinfo=UTC), "2030-01-02T00:00:00Z"),
        (Ext(5, b"abc"), {"ext": 5, "data": "YWJj"}),
    ],
)
def test_preview_shows_values_that_json_lacks(value: Any, shown: Any) -> None:
    text, is_cut = preview(encode(value))
    assert (json.loads(text), is_cut) == (shown, False)


_SCALARS = st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.text(max_size=300)


@settings(max_examples=25)
@pytest.mark.costly
@given(
    st.recursive(
        _SCALARS | st.floats(allow_nan=False, allow_infinity=False),
        lambda inner: st.lists(inner, max_size=20) | st.dictionaries(st.text(max_size=5), inner, max_size=20),
        max_leaves=20,
    )
)
def test_preview_of_a_json_value_equals_that_value(value: Any) -> None:
    text, is_cut = preview(encode(value))
    assert is_cut or json.loads(text) == value
    assert not is_cut or len(encode(value)) > 1000


@given(st.sampled_from([b"", b"\x93", b"\x82", b"\xd7\xff", b"\xc7\x0c\xff"]), st.binary(max_size=40))
def test_preview_of_any_bytes_is_json(start: bytes, rest: bytes) -> None:
    json.loads(preview(start + rest)[0])


@pytest.mark.parametrize(
    "data",
    [
        encode("é" * 10**6), encode("\0" * 10**6), encode(bytes(10**6)), encode([0] * 10**6),
        encode(dict.fromkeys(range(10**5))), encode(Ext(1, bytes(10**6))), b"\x91" * 10**4 + b"\0",
        b"\x81" * 10**4 + bytes(10**4 + 1),
    ],
    ids=range(8),
)  # fmt: skip
def test_preview_cuts_a_huge_value_and_stays_json(data: bytes) -> None:
    text, is_cut = preview(data)
    assert is_cut and CUT in text and len(text) < 7 * PREVIEW_BYTES
    json.loads(text)


def rows(count: int, text: str = "") -> dict[str, Group]:
    """Return ``count`` items, timers and events. Later timers are due earlier, in pairs."""
    numbers, data = range(1, count + 1), json.dumps(text)
    timers = (Timer(f"t{n}", 1000.0 + (count - n) // 2, "fire", data) for n in numbers)
    groups = {
        SCHEMAS: {b"m": encode(_SCHEMA)},
        TIME: {b"": encode(Time(500, shift=100))},
        "m": {b"n": encode(7)},
        "m.d": {KeyCodec(int, "d").encode_for_insert(n): encode(text) for n in numbers},
        "m/timers": {one.name.encode(): encode(one) for one in timers},
        "m/events": {event_key(n): encode((n, "E", data)) for n in numbers},
    }
    return {name: Group(one) for name, one in groups.items()}


def read_all(groups: Any, part: str, limit: int) -> list[Any]:
    found, after = [], ""
    while True:
        page = finish(
            inspect(groups, InspectRequest(machine="m", limit=limit, after=after, **PARTS.get(part, {})))
        )
        assert page.ByteSize() < RESPONSE_BYTES + 15 * PREVIEW_BYTES
        assert 0 < len(getattr(page, part)) <= min(limit, LIMIT_MAX)
        found += getattr(page, part)
        if not (after := page.next):
            return found


@pytest.mark.parametrize(
    ("count", "limit", "size"), [(6, 1, 0), (6, 3, 0), (2500, 10**6, 0), (80, 1000, 20_000)]
)
def test_pages_have_every_element_once_and_in_order(count: int, limit: int, size: int) -> None:
    groups, numbers = rows(count, "x" * size), list(range(1, count + 1))
    assert [one.name for one in read_all(groups, "fields", limit)] == ["d", "n"]
    assert [int(one.key) for one in read_all(groups, "items", limit)] == numbers
    assert [one.number for one in read_all(groups, "events", limit)] == numbers[::-1]
    timers = read_all(groups, "timers", limit)
    assert len({one.name for one in timers}) == count and timers[0].is_cut == bool(size)
    assert [one.due_unix_ms for one in timers] == [900_000 + n // 2 * 1000 for n in range(count)]


@pytest.mark.costly
@pytest.mark.parametrize(
    "selection",
    [
        {},
        {"field": "d", "after": KeyCodec(int, "d").encode_for_insert(14_000).hex()},
        {"part": "TIMERS"},
        {"part": "EVENTS", "after": "500"},
    ],
    ids=str,
)
def test_work_per_step_does_not_grow_with_the_rows(selection: dict[str, str]) -> None:
    counts = calls_per_step(inspect(rows(15_000), InspectRequest(machine="m", limit=1000, **selection)))
    assert max(counts) < 10_000


@pytest.mark.parametrize(
    ("selection", "code"),
    [
        ({"machine": "m/timers"}, Status.NOT_FOUND),
        ({"field": "x"}, Status.NOT_FOUND),
        *(({"field": field, "prefix": "[1]"}, Status.INVALID_ARGUMENT) for field in ("", "n", "d")),
        *(
            ({"field": "d", "prefix": text}, Status.INVALID_ARGUMENT)
            for text in ("ann", "1.5", '"1', "9" * 30, "[" * 9999)
        ),
        *(({"field": field, "search": "ann"}, Status.INVALID_ARGUMENT) for field in ("", "n", "d")),
        ({"field": "d", "search": "1", "prefix": "1"}, Status.INVALID_ARGUMENT),
        ({"part": 9}, Status.INVALID_ARGUMENT),
        ({"part": "TIMERS", "field": "d"}, Status.INVALID_ARGUMENT),
        *(({**one, "after": "²/z"}, Status.INVALID_ARGUMENT) for one in PARTS.values()),
        ({"field": "d", "after": "9" * 101}, Status.INVALID_ARGUMENT),
    ],
)
def test_invalid_request_is_rejected(selection: dict[str, Any], code: Status) -> None:
    with pytest.raises(RpcError) as raised:
        finish(inspect(rows(1), InspectRequest(**{"machine": "m", **selection})))
    assert raised.value.code == code


async def total(db: tercet.Client, machine: str = "shop") -> str:
    request = InspectRequest(machine=machine, field="total")
    response = await db._client.call("/tercetpb.Machines/Inspect", request, InspectResponse.FromString)
    return response.fields[0].value


@pytest.mark.costly
def test_every_member_shows_each_acknowledged_command_and_none_responds_without_a_quorum() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            for endpoint in setting.cluster.endpoints:
                async with tercet.connect(endpoint) as reader:
                    for _ in range(5):
                        expected = await db.call(Shop.sold) + 1
                        await db.call(Shop.order, "ann", "tea", 1, 3600)
                        assert await total(reader) == str(expected)
        async with tercet.connect(setting.cluster.endpoints[0]) as reader:
            await total(reader)
            setting.sim.crash("n2")
            setting.sim.crash("n3")
            with pytest.raises(TercetError):
                await total(reader)

    with_cluster(test, members=3, options=OPTIONS)


def test_inspect_requires_read_permission_on_the_whole_prefix() -> None:
    read, write = auth_pb2.Permission.READ, auth_pb2.Permission.WRITE
    grants = {
        "root": (read, b"x", b""),
        "operator": (read, b"machine/shop/", b"machine/shop0"),
        "one-query": (read, b"machine/shop/sold", b""),
        "most-queries": (read, b"machine/shop/", b"machine/shop/z"),
        "writer": (write, b"machine/shop/", b"machine/shop0"),
    }

    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Shop.order, "ann", "tea", 2, 3600)
            for name, (kind, key, end) in grants.items():
                permission = auth_pb2.Permission(permType=kind, key=key, range_end=end)
                for method, request in (
                    ("UserAdd", rpc_pb2.AuthUserAddRequest(name=name, password="p")),
                    ("RoleAdd", rpc_pb2.AuthRoleAddRequest(name=name)),
                    ("UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user=name, role=name)),
                    (
                        "RoleGrantPermission",
                        rpc_pb2.AuthRoleGrantPermissionRequest(name=name, perm=permission),
                    ),
                ):
                    await call_unary(db._client, f"Auth/{method}", request)
            await call_unary(db._client, "Auth/AuthEnable", rpc_pb2.AuthEnableRequest())
            with pytest.raises(tercet.Rejected, match="user name is empty"):
                await total(db)
        for name in grants:
            async with setting.connect(user=name, password="p") as db:
                if name in ("root", "operator"):
                    assert await total(db) == "2"
                if name != "root":
                    with pytest.raises(tercet.Rejected, match="permission denied"):
                        await total(db, "other" if name == "operator" else "shop")
                    with pytest.raises(tercet.Rejected, match="permission denied"):
                        await db._client.call("/tercetpb.Machines/ResetTime", ResetTimeRequest(), bytes)

    with_cluster(test, options=OPTIONS)


class Seat(NamedTuple):
    row: str
    number: int


for_each_key_type = pytest.mark.parametrize(
    ("kind", "parts"),
    [
        (str, ["", '"', "17", "a", "a\0", "ab"]),
        (bytes, [b"", b"\xff"]),
        (Annotated[int, msgspec.Meta(ge=0)], [1, 2, 2**63 - 2, 2**63 - 1]),
        (float, [1.0, float("inf")]),
        (bool, [False, True]),
        (UUID, [UUID(int=1), UUID(int=2)]),
        (date, [date.min, date.max]),
        (datetime, [datetime(2030, 1, day, tzinfo=UTC) for day in (1, 2)]),
        (Annotated[datetime, msgspec.Meta(tz=False)], [datetime.min, datetime.max]),
        (Literal["1", "2"], ["1", "2"]),
        (Seat, [Seat("a", 1), Seat("a", 2)]),
        (tuple[int, ...], [(), (1,), (1, 2)]),
    ],
)


def table_of(kind: Any, keys: list[Any], value: Any = 0) -> dict[str, Group]:
    fields = {"d": table_shape(kind, shape_of(int))}
    schema = Schema(1, fields, stored=Plan(Schema(1, fields), None).new_fields)
    items = {KeyCodec(kind, "d").encode_for_insert(key): encode(value) for key in keys}
    return {SCHEMAS: Group({b"m": encode(schema)}), "m.d": Group(items)}


def select_keys(kind: Any, keys: list[Any], prefix: str = "", search: str = "") -> list[str]:
    request = InspectRequest(machine="m", field="d", prefix=prefix, search=search)
    return [item.key for item in finish(inspect(table_of(kind, keys), request)).items]


_WORDS = ["", "a", "a\0", "a\0b", "a ", "a\U0010ffff", "ab", "b", '"a', "17", "170"]


@pytest.mark.parametrize("search", _WORDS[1:])
def test_search_selects_the_strings_that_start_with_it(search: str) -> None:
    matches = sorted(word for word in _WORDS if word.startswith(search))
    assert list(map(json.loads, select_keys(str, _WORDS, search=search))) == matches
    assert list(map(json.loads, select_keys(str, _WORDS, search=json.dumps(search)))) == [search]
    pairs = select_keys(tuple[str, int], [(word, 1) for word in _WORDS], search=search)
    assert list(map(json.loads, pairs)) == [[word, 1] for word in matches]


@for_each_key_type
def test_shown_key_finds_its_item_and_opens_its_value(kind: Any, parts: list[Any]) -> None:
    pairs = [(part, 1) for part in parts]
    for key, pair in zip(select_keys(kind, parts), select_keys(tuple[kind, int], pairs), strict=True):
        assert select_keys(kind, parts, search=key)[0] == key
        assert select_keys(tuple[kind, int], pairs, search=pair) == [pair]
        if not key.startswith("["):
            assert select_keys(tuple[kind, int], pairs, search=key) == [pair]
        assert read_stored_value(table_of(kind, parts, "value"), "m", "d", key) == encode("value")


def test_previous_token_leads_back_through_the_pages_of_a_search() -> None:
    groups = table_of(str, [f"{letter}{number}" for letter in "abc" for number in range(10)])
    tokens = [""]
    for number in range(4):
        request = InspectRequest(machine="m", field="d", search="b", limit=3, after=tokens[-1])
        page = finish(inspect(groups, request))
        assert page.previous == tokens[max(0, number - 1)]
        tokens.append(page.next)
    assert tokens[-1] == ""


@for_each_key_type
def test_shown_key_selects_its_item(kind: Any, parts: list[Any]) -> None:
    shown = select_keys(kind, parts, prefix="")
    for position, key in enumerate(shown):
        starts_later_keys = kind == tuple[int, ...]
        assert select_keys(kind, parts, key) == (shown[position:] if starts_later_keys else [key])


@pytest.mark.parametrize("key", ["ann", "17", "null", "[1]", UUID(int=1), date.max])
def test_whole_key_needs_no_quotes(key: Any) -> None:
    assert select_keys(type(key), [key], prefix=str(key)) == [f'"{key}"']


@for_each_key_type
def test_start_of_a_shown_key_selects_its_items_in_pages(kind: Any, parts: list[Any]) -> None:
    fields = {"d": table_shape(tuple[kind, int], shape_of(int))}
    schema = Schema(1, fields, stored=Plan(Schema(1, fields), None).new_fields)
    codec = KeyCodec(tuple[kind, int], "d")
    items = {codec.encode_for_insert((part, n)): encode(n) for part in parts for n in range(3)}
    groups = {SCHEMAS: Group({b"m": encode(schema)}), "m.d": Group(items)}

    def read(**selection: Any) -> InspectResponse:
        return finish(inspect(groups, InspectRequest(machine="m", field="d", **selection)))

    shown = list(read(prefix="[]").items)
    for offset in range(0, len(items), 3):
        prefix = json.dumps(json.loads(shown[offset].key)[:1])
        first = read(prefix=prefix, limit=2)
        assert [*first.items, *read(prefix=prefix, after=first.next).items] == shown[offset : offset + 3]
