"""Releases of a state machine whose rows need a conversion, and the steps that deploy them."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

import msgspec

import tercet
from tercet.core.mvcc.incremental import finish
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.statemachine.admin.inspection import inspect

from .harness import Harness

Table: Any = tercet.Table


def release(fields: dict[str, Any], version: int = 1, **members: Any) -> type[Any]:
    """Return a class named shop. Its command ``run`` executes the function that ``run`` below has queued."""

    def run(self: Any) -> Any:
        return _QUEUED.pop()(self)

    namespace = {"__annotations__": fields, "run": tercet.command(run), **members}
    return type("Shop", (tercet.StateMachine,), namespace, version=version)


_QUEUED: list[Any] = []


def run(harness: Harness, function: Any) -> Any:
    _QUEUED.append(function)
    return harness.call("run")


def read(harness: Harness, name: str = "data") -> Any:
    def plain(self: Any) -> Any:
        value = getattr(self, name)
        value = dict(value) if isinstance(value, tercet.Table) else value
        return json.loads(msgspec.json.encode(value, enc_hook=dict))

    return run(harness, plain)


def conversion(kind: type, version: int, function: Any) -> Any:
    return tercet.convert(kind, to_version=version)(staticmethod(lambda old: function(old)))


def deploy(harness: Harness, machine: type[Any]) -> None:
    assert problem(harness, machine) == harness.deploy(machine) == ""


def problem(harness: Harness, machine: type[Any]) -> str:
    return harness.why_unreadable(machine)


def rewrites(harness: Harness) -> list[rpc.InspectedRewrite]:
    return list(finish(inspect(harness.member.custom.groups, rpc.InspectRequest(machine="shop"))).rewrites)


@dataclass(frozen=True)
class Euros:
    price: int


@dataclass(frozen=True)
class Cents:
    price: int


def to_cents(old: dict[str, Any]) -> dict[str, Any]:
    return {"price": old["price"] * 100}


CENTS = {"to_cents": conversion(Cents, 2, to_cents)}


def filled(count: int) -> Harness:
    harness = Harness(release({"data": Table[int, Euros]}))
    run(harness, lambda self: self.data.update({number: Euros(number) for number in range(count)}))
    return harness
