"""Values cross by the rules of commands, between equal classes and between two releases of one."""

from __future__ import annotations

import enum
import math
from collections.abc import AsyncIterator
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any, Literal, NamedTuple
from uuid import UUID

import msgspec
import pydantic
import pytest

import tercet
from tercet.core.remote.frames import VALUE_BYTES_MAX

from tests.support.net.client.remote import Script, Site, Worker, on_site, read_all, sleep


class Color(enum.Enum):
    RED = "red"


class Point(NamedTuple):
    x: int
    y: float


@dataclass
class Line:
    ends: tuple[Point, Point]
    color: Color | None = None


class Tag(msgspec.Struct, frozen=True):
    name: str


class Order(pydantic.BaseModel):
    item: str
    count: int = pydantic.Field(1, gt=0)
    due: datetime | None = None


def echoing(kind: Any, ran: list[Any] | None = None) -> Any:
    """Return a class ``Echo`` whose methods take, return and yield one type."""

    async def echo(self: Any, value: Any) -> Any:
        if ran is not None:
            ran.append(value)
        return value

    async def twice(self: Any, value: Any) -> Any:
        yield value
        yield value

    echo.__annotations__ = {"value": kind, "return": kind}
    twice.__annotations__ = {"value": kind, "return": AsyncIterator[kind]}
    return type("Echo", (), {"echo": tercet.remote(echo), "twice": tercet.remote(twice)})


IN_INDIA = datetime(2030, 1, 2, 3, 4, 5, 6, timezone(timedelta(hours=5, minutes=30)))
VALUES = [
    (int, -(2**63)),
    (int, 2**64 - 1),
    (float, math.inf),
    (bool, False),
    (None, None),
    (str, "é\0"),
    (bytes, b"\xff"),
    (Color, Color.RED),
    (Literal["a", "b"], "b"),
    (Decimal, Decimal("1.10")),
    (UUID, UUID(int=7)),
    (datetime, IN_INDIA),
    (datetime, datetime(2030, 1, 1)),
    (date, date(2030, 1, 2)),
    (timedelta, timedelta(1, 2, 3)),
    (Line, Line((Point(1, 2.0), Point(3, 4.0)), Color.RED)),
    (frozenset[Tag], frozenset({Tag("a")})),
    (dict[int, list[bytes]], {1: [b""]}),
    (Order, Order(item="tea", due=IN_INDIA)),
    (list[Order | None], [None, Order(item="jam")]),
    (Any, {"a": [1, None, b"b"]}),
]


@on_site("trio")
async def test_each_kind_of_value_is_an_argument_a_result_and_an_item(site: Site) -> None:
    for kind, value in VALUES:
        echo = echoing(kind)
        async with site.callee.serve(echo(), "e"):
            await sleep(0.1)
            copies = [await site.caller.at("e").call(echo.echo, value)]
            copies += await read_all(site.caller, "e", echo.twice, value)
        assert copies == [value] * 3
        assert {type(each) for each in copies} == {type(value)}
        if isinstance(value, datetime):
            assert {each.utcoffset() for each in copies} == {value.utcoffset()}


@on_site()
async def test_call_to_an_instance_of_the_same_client_copies_its_values(site: Site) -> None:
    ran: list[Any] = []
    echo = echoing(Order, ran)
    order = Order(item="tea")
    async with site.callee.serve(echo(), "e"):
        result = await site.callee.at("e").call(echo.echo, order)
    assert order == ran[0] == result
    assert len({id(order), id(ran[0]), id(result)}) == 3
    assert ran[0].model_fields_set == {"item"}


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (int, 2**64),
        (int, "1"),
        (int, True),
        (int, None),
        (str, "\udce9"),
        (Color, "blue"),
        (list[int], [1, "2"]),
        (Order, Order.model_construct(item="tea", count=0)),
        (Any, datetime(2030, 1, 1, tzinfo=UTC)),
        (Any, object()),
        (Any, Tag("its class would be lost")),
        (Line, Tag("a")),
    ],
    ids=lambda value: type(value).__name__,
)
def test_value_that_would_not_arrive_equal_is_not_sent(kind: Any, value: Any) -> None:
    signature = echoing(kind).echo.signature
    with pytest.raises(TypeError, match=r"argument.* of Echo\.echo"):
        signature.encode_arguments([value], {})
    with pytest.raises(TypeError, match=r"the result of Echo\.echo"):
        signature.encode_result(value)


@on_site()
async def test_value_may_have_the_documented_size_and_no_more(site: Site) -> None:
    async def too_large() -> bytes:
        return bytes(VALUE_BYTES_MAX)

    largest = bytes(VALUE_BYTES_MAX - 20)
    async with site.callee.serve(Worker(), "k"), site.callee.serve(Script(too_large), "k"):
        target = site.callee.at("k")
        assert await target.call(Worker.echo, largest) == largest
        with pytest.raises(ValueError, match="more than 1,572,864: stream the data in pieces"):
            await target.call(Worker.echo, bytes(VALUE_BYTES_MAX))
        with pytest.raises(tercet.RemoteError, match=r"the result of Script\.run has"):
            await target.call(Script.run)
        with pytest.raises(tercet.RemoteError, match=r"an item of Worker\.chunks has"):
            await read_all(site.callee, "k", Worker.chunks, VALUE_BYTES_MAX, 1)


def release(
    parameters: str,
    result: Any = str,
    body: str = "return repr(sorted(named.items()))",
    decorator: str = "tercet.remote",
) -> Any:
    """Return a class ``Shop`` with one method. Its instances count their calls."""
    namespace = {"tercet": tercet, "Result": result, "AsyncIterator": AsyncIterator, "Receipt": OldReceipt}
    source = f"""
class Shop:
    runs = 0
    @{decorator}
    async def buy(self, {parameters}) -> Result:
        named = dict(locals())
        del named["self"]
        self.runs += 1
        {body}
"""
    exec(compile(source, "release", "exec", dont_inherit=True), namespace)
    return namespace["Shop"]


OldReceipt = make_dataclass("Receipt", [("cents", int)])
#: The parameters of the caller and of the callee, the arguments, and what arrives; None: it is not run.
PARAMETERS = [
    ("a: int, b: str", "b: str, a: int", (1, "x"), {"a": 1, "b": "x"}),
    ("a: int", "a: int, b: int = 2", (1,), {"a": 1, "b": 2}),
    ("a: int = 1", "a: int = 2", (), {"a": 2}),
    ("a: int, b: int = 2", "a: int", (1, 2), {"a": 1}),
    ("a: int", "a: int | None", (1,), {"a": 1}),
    ("a: int, b: int = 2", "a: int", (1, 3), None),
    ("a: int", "a: int, b: int", (1,), None),
    ("a: int = 1", "a: int", (), None),
    ("euros: int = 10", "cents: int = 500", (10,), None),
    ("a: str", "a: bytes", ("abcd",), None),
    ("a: int | None", "a: int", (None,), None),
]


@on_site("trio")
async def test_arguments_of_another_release_arrive_by_name_or_nothing_runs(site: Site) -> None:
    for number, (own, other, arguments, expected) in enumerate(PARAMETERS):
        shop = release(other)()
        async with site.callee.serve(shop, str(number)):
            outcome = await site.start(site.caller.at(str(number)).call, release(own).buy, *arguments).wait(1)
        if expected is None:
            assert (type(outcome), shop.runs) == (tercet.Unavailable, 0), (own, other)
        else:
            assert outcome == repr(sorted(expected.items()))


@on_site("trio")
async def test_result_of_another_release_is_compared_before_the_run_if_its_kind_is_the_same(
    site: Site,
) -> None:
    def receipt(*fields: Any) -> Any:
        return make_dataclass("Receipt", fields)

    shop = release("", OldReceipt, "return Receipt(5)")()
    target = site.caller.at("s")
    async with site.callee.serve(shop, "s"):
        newer = receipt(("cents", int), ("tax", int, 0))
        assert await target.call(release("", newer).buy) == newer(5, 0)
        assert vars(await target.call(release("", receipt()).buy)) == {}
        for result in (receipt(("cents", str)), receipt(("cents", int), ("tax", int))):
            with pytest.raises(tercet.Unavailable):
                await target.call(release("", result).buy)
        with pytest.raises(tercet.Unavailable, match="it is no generator there"):
            await read_all(site.caller, "s", release("", AsyncIterator[OldReceipt], "yield").buy)
        assert shop.runs == 2
        with pytest.raises(tercet.OutcomeUnknown, match="has run, but"):
            await target.call(release("", int).buy)
        assert shop.runs == 3


@on_site()
async def test_value_that_only_the_callers_validator_refuses_is_indefinite(site: Site) -> None:
    def check_cents(receipt: Any) -> None:
        if receipt.cents > 1:
            raise LookupError("too expensive")

    strict = make_dataclass("Receipt", [("cents", int)], namespace={"__post_init__": check_cents})
    async with site.callee.serve(release("", OldReceipt, "return Receipt(5)")(), "call"):
        with pytest.raises(tercet.OutcomeUnknown, match=r"its result cannot be read.*too expensive"):
            await site.caller.at("call").call(release("", strict).buy)
    shop = release("", AsyncIterator[OldReceipt], "for cents in (1, 2, 1): yield Receipt(cents)")
    method = release("", AsyncIterator[strict], "yield").buy
    async with site.callee.serve(shop(), "stream"), site.caller.at("stream").stream(method) as items:
        assert await anext(items) == strict(1)
        for _ in range(2):
            with pytest.raises(tercet.OutcomeUnknown, match="an item cannot be read"):
                await anext(items)


class Plain(Worker):
    async def whose(self) -> str:
        return f"plain {await super().whose()}"


class Decorated(Worker):
    @tercet.remote
    async def whose(self, held: tercet.LockHandle, suffix: str = "!") -> str:
        return f"decorated{suffix} {held.lost}"


@on_site()
async def test_override_runs_with_or_without_the_decorator(site: Site) -> None:
    async with site.callee.serve(Plain("w"), "plain"), site.callee.serve(Decorated(), "decorated"):
        assert await site.caller.at("plain").call(Worker.whose) == "plain w"
        assert await site.caller.at("decorated").call(Worker.whose) == "decorated! False"
        assert await site.caller.at("decorated").call(Decorated.whose, "?") == "decorated? False"
        assert await site.caller.served(Worker) == ["decorated", "plain"]


@on_site("trio")
async def test_only_declared_methods_can_be_called(site: Site) -> None:
    async def reset(self: Any) -> None:
        pytest.fail("it has run")

    async with site.callee.serve(type("Sub", (Worker,), {"reset": reset})(), "w"):
        with pytest.raises(tercet.Unavailable, match="no such method"):
            await site.caller.at("w").call(type("Worker", (), {"reset": tercet.remote(reset)}).reset)


@on_site("trio")
async def test_class_that_cannot_be_called_is_refused_by_serve(site: Site) -> None:
    class Extended(Worker):
        @tercet.remote
        async def more(self) -> None: ...

    for kind, message in (
        (Extended, "one class must declare all"),
        (release("a: 'Missing'"), "cannot resolve"),
        (release("a: list[int] | set[int]"), "cannot be sent"),
        (release("held: bool"), "declare it as tercet.LockHandle"),
        (release("held: list[tercet.LockHandle]"), "declare it as tercet.LockHandle"),
    ):
        with pytest.raises(TypeError, match=message):
            site.callee.serve(kind(), "k")


@pytest.mark.parametrize("held", ["held", "held: object", "held: tercet.LockHandle | None"])
def test_held_may_have_any_type_that_the_handle_fits(held: str) -> None:
    assert release(held).buy.declaration


@on_site("trio")
async def test_renamed_parameter_arrives_in_both_directions_with_formerly(site: Site) -> None:
    old = release("id: int")
    new = release(
        "held, order_id: int",
        decorator="tercet.remote(formerly={'order_id': 'id'})",
        body="return str(order_id)",
    )
    async with site.callee.serve(old(), "old"), site.callee.serve(new(), "new"):
        assert await site.caller.at("new").call(old.buy, id=7) == "7"
        assert await site.caller.at("old").call(new.buy, order_id=7) == "[('id', 7)]"
        with pytest.raises(tercet.Unavailable, match="formerly="):
            await site.caller.at("old").call(release("number: int").buy, 7)
    with pytest.raises(TypeError, match="no parameter held"):
        release("held, a", decorator="tercet.remote(formerly={'held': 'lock'})")


@pytest.mark.parametrize("parameters", ["*items", "**options", "a, /", "a, held"])
def test_parameter_that_cannot_bind_by_name_is_refused_by_the_decorator(parameters: str) -> None:
    with pytest.raises(TypeError, match=r"Shop\.buy: "):
        release(parameters)


def test_plain_function_is_refused_by_the_decorator() -> None:
    with pytest.raises(TypeError, match="needs `async def`"):
        tercet.remote(lambda self: None)
