"""How the Machines service validates requests, fills in defaults, and describes a state machine."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeAlias

import pytest
from msgspec import msgpack

import tercet
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.statemachine.calls.requests import IDEMPOTENCY_KEY_BYTES_MAX
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.evolution.schema import Schema, Stored
from tercet.net.values.shape import Shape

from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.net.statemachine.service import send

Manage: TypeAlias = rpc.ManageRequest


@dataclass
class Ticket:
    token: int
    priority: int = 5


class Gate(tercet.StateMachine):
    serial: int = 0
    runs: tercet.Table[int, int]

    @tercet.command
    def time(self) -> float:
        return self.now()

    @tercet.query
    def serials(self, tokens: list[int]) -> list[int]:
        return [self.runs[token] for token in tokens]

    @tercet.query
    def echo(self, ticket: Ticket) -> Ticket:
        return ticket

    @tercet.query
    def forbidden(self) -> float:
        return self.now()


class Bell(tercet.StateMachine):
    rung: list[str]


_OPTIONS: Final = {"machines": (definition_of(Gate), definition_of(Bell))}

# Each of these returns a well-formed request. Keyword arguments add or replace fields.
_command_request: Final[Any] = partial(rpc.CallRequest, machine="gate", method="time")
_query_request: Final[Any] = partial(_command_request, method="serials", arguments="[[]]")
_inspect_request: Final[Any] = partial(rpc.InspectRequest, machine="gate")
_subscription_request: Final[Any] = partial(
    rpc.SubscriptionRequest, machine="gate", name="s", action=rpc.SubscriptionRequest.REMOVE
)
_manage_request: Final[Any] = partial(Manage, machine="missing", id=1, kind=Manage.DELETE)

#: A schema that declares a field, but does not describe how it is stored.
_INCOMPLETE_SCHEMA: Final = Schema(version=1, fields={"lost": Shape("int")})
#: A schema that describes the stored values of "/x", which is neither a field nor the events or timers.
_MISNAMED_SCHEMA: Final = Schema(version=1, fields={}, stored={"/x": Stored("x", Shape("int"))})
#: A schema with a later version than that of ``Gate``, which cannot read such a state.
_NEWER_SCHEMA: Final = Schema(version=2, fields={})
#: A lock whose key does not exist.
_LOST_LOCK: Final = rpc.Held(key=b"machine/gate/lock", create_revision=1)
_FUTURE_REVISION: Final = 1 << 40

#: Pairs of a method and a request, by the status that the request must have.
_REQUESTS_BY_STATUS: Final[dict[Status, tuple[tuple[str, Any], ...]]] = {
    Status.INVALID_ARGUMENT: (
        ("Call", _command_request(serializable=True)),  # only a query can be serializable
        ("Call", _command_request(arguments="[1]", idempotency_key="k")),  # ``time`` has no parameter
        ("Call", _command_request(arguments="{", idempotency_key="k")),  # not JSON
        ("Call", _command_request(idempotency_key="k" * (IDEMPOTENCY_KEY_BYTES_MAX + 1))),
        ("Call", _command_request(held=rpc.Held())),  # a lock without a key
        ("Call", _command_request(session=rpc.Session(id=2, sequences=[1, 1]))),  # two numbers for one call
        ("Call", _query_request(idempotency_key="k")),  # only a command can have a key
        ("CallMany", rpc.CallManyRequest()),  # no calls
        ("ChangeTimers", rpc.ChangeTimersRequest(machine="gate")),  # no timers
        ("Inspect", _inspect_request(part="TIMERS", field="runs")),  # both the timers and a field
        ("Inspect", _inspect_request(part="TIMERS", after="x")),  # "x" is no page token
        ("Inspect", _inspect_request(part="EVENTS", after="x")),
        ("Inspect", _inspect_request(field="runs", after="x")),
        ("Manage", _manage_request(machine="a.b")),  # a name cannot contain a dot
        ("Manage", _manage_request(id=0)),
        ("Manage", _manage_request(kind=Manage.RENAME, source="missing")),  # the new name equals the old one
        ("Manage", _manage_request(kind=Manage.IMPORT, schema=b"x")),
        ("Manage", _manage_request(kind=Manage.IMPORT, schema=msgpack.encode(_INCOMPLETE_SCHEMA))),
        ("Manage", _manage_request(kind=Manage.IMPORT, schema=msgpack.encode(_MISNAMED_SCHEMA))),
        ("Subscription", _subscription_request(name="-")),  # a name cannot start with a hyphen
        ("Subscription", _subscription_request(action=9)),  # no such action
    ),
    Status.NOT_FOUND: (
        ("Call", _command_request(method="missing")),
        ("Call", _command_request(machine="missing")),
        ("OpenSession", _command_request(method="missing")),
        ("Events", rpc.EventsRequest(machine="missing")),
        ("Inspect", _inspect_request(field="missing")),
        ("Manage", _manage_request()),  # deletes "missing"
    ),
    Status.FAILED_PRECONDITION: (
        # This query reads the time, which only commands may do.
        ("Call", _command_request(method="forbidden")),
        ("Call", _command_request(held=_LOST_LOCK)),
        ("Manage", _manage_request(kind=Manage.IMPORT, machine="gate", schema=msgpack.encode(_NEWER_SCHEMA))),
        # The class ``Bell`` cannot read the state of ``Gate``.
        ("Manage", _manage_request(kind=Manage.RENAME, machine="bell", source="gate", replace=True)),
    ),
    Status.OUT_OF_RANGE: (
        ("Call", _command_request(held=rpc.Held(key=b"k", create_revision=_FUTURE_REVISION))),
    ),
    Status.OK: (
        ("Events", rpc.EventsRequest(machine="gate", wait_ms=1)),
        ("OpenSession", _query_request()),
        ("Inspect", _inspect_request(field="serial")),
    ),
}


@pytest.mark.parametrize("status", _REQUESTS_BY_STATUS, ids=lambda status: status.name)
def test_request_gets_its_status(status: Status) -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Gate.time)  # waits until the class is active
            for method, request in _REQUESTS_BY_STATUS[status]:
                try:
                    await send(db, method, request)
                except RpcError as error:
                    assert error.code == status, (method, request, error)
                else:
                    assert status == Status.OK, (method, request)

    with_cluster(test, options=_OPTIONS)


def test_omitted_attribute_gets_its_default() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Gate.time)
            echoed = await send(db, "Call", _command_request(method="echo", arguments='[{"token":1}]'))
            assert echoed.result == '{"token":1,"priority":5}'

    with_cluster(test, options=_OPTIONS)


def test_list_shows_which_methods_are_queries() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Gate.time)
            listed = await send(db, "List", rpc.ListMachinesRequest())
            (gate,) = (machine for machine in listed.machines if machine.name == "gate")
            is_query = {method.name: method.query for method in gate.methods}
            assert is_query == {"time": False, "serials": True, "echo": True, "forbidden": True}

    with_cluster(test, options=_OPTIONS)
