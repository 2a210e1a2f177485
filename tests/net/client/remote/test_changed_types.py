"""A call between two releases of a class loses no part of a value, and gives none another meaning."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import make_dataclass
from enum import Enum, IntFlag
from functools import partial
from typing import Any, NamedTuple

import msgspec
import pytest

import tercet

from tests.support.net.client.remote import Site, on_site, read_all


def release(kind: Any, value: Any = None) -> Any:
    """Return a class ``Shop`` that records the arguments of ``take``, and gives ``value``."""
    runs = []

    async def take(self: Any, argument: Any) -> None:
        runs.append(argument)

    async def give(self: Any) -> Any:
        return value

    async def generate(self: Any) -> Any:
        runs.append(value)
        yield value

    take.__annotations__ = {"argument": kind, "return": None}
    give.__annotations__ = {"return": kind}
    generate.__annotations__ = {"return": AsyncIterator[kind]}
    methods = {method.__name__: tercet.remote(method) for method in (take, give, generate)}
    return type("Shop", (), {**methods, "runs": runs})


def struct(*fields: Any, **options: Any) -> Any:
    return msgspec.defstruct("Order", fields, **options)


def with_rights(*names: str) -> tuple[Any, Any]:
    """Return a record with an optional flag, and that flag."""
    rights: Any = IntFlag("Rights", names)  # type: ignore[misc]
    return make_dataclass("Grant", [("rights", rights | None)]), rights


class Short(NamedTuple):
    count: int


class Long(NamedTuple):
    count: int  # type: ignore[assignment]
    tax: int = 0
    tip: int = 0


OMITTING = struct(("count", int, 1), omit_defaults=True)
TAXED = struct(("count", int), ("tax", int, 0))
GRANT, RIGHTS = with_rights("READ", "WRITE")
LEVEL: Any = Enum("LEVEL", {"LOW": -1})
#: The caller's type and argument, and the callee's type.
UNSAFE_ARGUMENTS = {
    "integer that a float would round": (int, 2**53 + 1, float),
    "changed default that is omitted": (OMITTING, OMITTING(), struct(("count", int, 2), omit_defaults=True)),
    "unknown attribute with a value": (TAXED, TAXED(1, tax=5), struct(("count", int))),
    "unknown attribute in a list": (list[TAXED], [TAXED(1), TAXED(1, tax=5)], list[struct(("count", int))]),  # type: ignore[valid-type, misc]
    "unknown member of an optional flag": (GRANT, GRANT(RIGHTS.WRITE), with_rights("READ")[0]),
    "negative number of another member": (LEVEL, LEVEL.LOW, Enum("LEVEL", {"UNKNOWN": -1})),
}


@on_site("trio")
@pytest.mark.parametrize("case", UNSAFE_ARGUMENTS)
async def test_argument_that_would_change_is_refused(site: Site, case: str) -> None:
    own, argument, other = UNSAFE_ARGUMENTS[case]
    shop = release(other)
    async with site.callee.serve(shop(), "s"):
        with pytest.raises(tercet.Unavailable, match="cannot take it"):
            await site.caller.at("s").call(release(own).take, argument)
    assert shop.runs == []


@on_site("trio")
async def test_several_appended_attributes_of_an_array_are_dropped(site: Site) -> None:
    older = release(Short)
    async with (
        site.callee.serve(older(), "older"),
        site.callee.serve(release(Long, Long(1, 2, 3))(), "newer"),
    ):
        await site.caller.at("older").call(release(Long).take, Long(7))
        assert await site.caller.at("newer").call(older.give) == Short(1)
    assert older.runs == [Short(7)]


@on_site("trio")
async def test_generator_with_items_of_another_kind_does_not_start(site: Site) -> None:
    shop = release(int, 1)
    async with site.callee.serve(shop(), "s"):
        with pytest.raises(tercet.Unavailable, match="cannot take it"):
            await read_all(site.caller, "s", release(Enum("LEVEL", {"LOW": 1})).generate)
    assert shop.runs == []


@on_site("trio")
async def test_result_of_another_kind_is_not_read_even_if_it_could_be_decoded(site: Site) -> None:
    async with site.callee.serve(release(int, 1)(), "s"):
        with pytest.raises(tercet.OutcomeUnknown, match="has run, but"):
            await site.caller.at("s").call(release(Enum("LEVEL", {"LOW": 1})).give)


@on_site("trio")
@pytest.mark.parametrize("array_like", [False, True])
@pytest.mark.parametrize("default", [1, 2, msgspec.field(default_factory=lambda: 2)])
async def test_omitted_default_never_becomes_another_value(
    site: Site, default: Any, array_like: bool
) -> None:
    omitting = struct(("count", int, 1), omit_defaults=True, array_like=array_like)
    complete = struct(("count", int, default), array_like=array_like)
    receiver = release(complete)
    async with site.callee.serve(receiver(), "in"), site.callee.serve(release(omitting, omitting())(), "out"):
        for call in (
            partial(site.caller.at("in").call, release(omitting).take, omitting()),
            partial(site.caller.at("out").call, receiver.give),
        ):
            if default == 1:
                assert (await call() or receiver.runs[0]) == complete(1)
            else:
                with pytest.raises(tercet.Unavailable, match="the receiver has another default"):
                    await call()
