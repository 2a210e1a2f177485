"""Check that the Machines service rejects invalid requests, and those without permission."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from msgspec import msgpack

from tercet.core.rpc_errors import AUTH_FAILED, PERMISSION_DENIED, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.core.wire.proto import rpc_pb2 as etcd
from tercet.net.statemachine.schema import Schema, Stored
from tercet.net.statemachine.shape import Shape
from tercet.sim.faults.operator import call_unary

from ..auth.model import READ, WRITE
from ..base import FeatureClient, Indeterminate
from .operations import Manage
from .requests import auth_status, call, expect, send, unique_number
from .retries import Gate

__all__ = ["check_invalid_requests", "check_permissions"]

_call: Final[Any] = partial(rpc.CallRequest, machine="gate", method="time")
_query: Final[Any] = partial(_call, method="serials", arguments="[[]]")
_inspect: Final[Any] = partial(rpc.InspectRequest, machine="gate")
_subscription: Final[Any] = partial(
    rpc.SubscriptionRequest, machine="gate", name="s", action=rpc.SubscriptionRequest.REMOVE
)
_manage: Final[Any] = partial(Manage, machine="missing", id=1, kind=Manage.DELETE)
_MISNAMED: Final = Schema(1, {}, stored={"/x": Stored("x", Shape("int"))})
_LOST: Final = rpc.Held(key=b"machine/gate/lock", create_revision=1)

#: Requests whose status does not depend on the state.
_STATUSES: Final[dict[Status, tuple[tuple[str, Any], ...]]] = {
    Status.INVALID_ARGUMENT: (
        ("Call", _call(serializable=True)),
        ("Call", _call(arguments="[1]", idempotency_key="k")),
        ("Call", _call(arguments="{", idempotency_key="k")),
        ("Call", _call(idempotency_key="k" * 257)),
        ("Call", _call(held=rpc.Held())),
        ("Call", _call(session=rpc.Session(id=2, sequences=[1, 1]))),
        ("Call", _query(idempotency_key="k")),
        ("CallMany", rpc.CallManyRequest()),
        ("ChangeTimers", rpc.ChangeTimersRequest(machine="gate")),
        ("Inspect", _inspect(part="TIMERS", field="runs")),
        ("Inspect", _inspect(part="TIMERS", after="x")),
        ("Inspect", _inspect(part="EVENTS", after="x")),
        ("Inspect", _inspect(field="runs", after="x")),
        ("Manage", _manage(machine="a.b")),
        ("Manage", _manage(id=0)),
        ("Manage", _manage(kind=Manage.RENAME, source="missing")),
        ("Manage", _manage(kind=Manage.IMPORT, schema=b"x")),
        ("Manage", _manage(kind=Manage.IMPORT, schema=msgpack.encode(Schema(1, {"lost": Shape("int")})))),
        ("Manage", _manage(kind=Manage.IMPORT, schema=msgpack.encode(_MISNAMED))),
        ("Subscription", _subscription(name="-")),
        ("Subscription", _subscription(action=9)),
    ),
    Status.NOT_FOUND: (
        ("Call", _call(method="missing")),
        ("Call", _call(machine="missing")),
        ("OpenSession", _call(method="missing")),
        ("Events", rpc.EventsRequest(machine="missing")),
        ("Inspect", _inspect(field="missing")),
        ("Manage", _manage()),
    ),
    Status.FAILED_PRECONDITION: (
        ("Call", _call(method="forbidden")),
        ("Call", _call(held=_LOST)),
        ("Manage", _manage(kind=Manage.IMPORT, machine="gate", schema=msgpack.encode(Schema(2, {})))),
        ("Manage", _manage(kind=Manage.RENAME, machine="bell", source="gate", replace=True)),
    ),
    Status.OUT_OF_RANGE: (("Call", _call(held=rpc.Held(key=b"k", create_revision=1 << 40))),),
    Status.OK: (
        ("Events", rpc.EventsRequest(machine="gate", wait_ms=1)),
        ("OpenSession", _query()),
        ("Inspect", _inspect(field="serial")),
    ),
}

#: Requests without effects, and what they need below ``machine/gate/``. No user gets "all".
_NEEDS: Final[tuple[tuple[str, Any, dict[str, int]], ...]] = (
    ("Call", _call(), {"time": WRITE}),
    ("Call", _call(held=_LOST), {"time": WRITE, "lock": READ}),
    ("Call", _query(), {"serials": READ}),
    ("Call", _query(is_retry=True), {"serials": READ}),
    ("OpenSession", _call(), {"time": WRITE}),
    (
        "CallMany",  # the space tells the checker of rejections that these are not the calls above
        rpc.CallManyRequest(
            calls=[rpc.Calls(machine="gate", method=one, arguments=["[ ]"]) for one in ("time", "serials")]
        ),
        {"time": WRITE, "serials": READ},
    ),
    ("Events", rpc.EventsRequest(machine="gate"), {"@events": READ}),
    ("Subscription", _subscription(), {"@subscriptions/s": WRITE, "@events": READ}),
    ("Inspect", _inspect(), {"all": READ}),
    ("Manage", _manage(), {"all": WRITE}),
    ("ChangeTimers", rpc.ChangeTimersRequest(machine="gate", names=["t"]), {"all": WRITE}),
)


async def check_invalid_requests(feature: FeatureClient) -> None:
    """Send a few requests of ``_STATUSES``, and compare the list of methods with the class."""
    await call(feature, Gate.time)  # waits for the activation
    cases = [(*case, status) for status, listed in _STATUSES.items() for case in listed]
    await feature.concurrently(*(partial(expect, feature, *case) for case in feature.rng.sample(cases, 20)))
    echoed = await expect(feature, "Call", _call(method="echo", arguments='[{"token":1}]'))
    feature.check_equal("a result with a default", echoed.result, '{"token":1,"priority":5}')
    listed = await expect(feature, "List", rpc.ListMachinesRequest())
    found = {m.name: m.query for one in listed.machines if one.name == "gate" for m in one.methods}
    expected = {"enter": False, "time": False, "serials": True, "echo": True, "forbidden": True}
    feature.check_equal("the listed methods", found, expected)


async def check_permissions(feature: FeatureClient) -> None:
    """Create a user with random permissions, and send each request of ``_NEEDS`` as that user."""
    name, rng = f"machine-{unique_number(feature)}", feature.rng
    keys = "time", "lock", "serials", "@events", "@subscriptions/s"
    granted = {key: rng.choice((READ, WRITE)) for key in keys}

    async def administer(method: str, **fields: Any) -> None:
        request = getattr(etcd, f"Auth{method}Request")(**fields)
        await feature.expect_ok(method, partial(call_unary, feature.client, f"Auth/{method}", request))

    await administer("RoleAdd", name=name)
    await administer("UserAdd", name=name, password=name)
    grants = [{"permType": kind, "key": f"machine/gate/{key}".encode()} for key, kind in granted.items()]
    await feature.concurrently(
        partial(administer, "UserGrantRole", user=name, role=name),
        *(partial(administer, "RoleGrantPermission", name=name, perm=one) for one in grants),
    )
    before, wrong = await auth_status(feature), list[str]()

    async def attempt(method: str, request: Any, needs: dict[str, int]) -> None:
        response = await send(feature, method, request, client)
        if response == AUTH_FAILED:
            raise Indeterminate("the member has not applied the new user yet")
        if (response == PERMISSION_DENIED) == (needs.items() <= granted.items()):
            wrong.append(f"{method} needs {needs} and the user has {granted}, but it returned {response}")

    async with feature.context.client(request_timeout=2.0, login=(name, name)) as client:
        await attempt(*rng.choice(_NEEDS))  # logs in
        await feature.concurrently(*(partial(attempt, *case) for case in rng.sample(_NEEDS, 7)))
    if before[0] and await auth_status(feature) == before:
        feature.check(not wrong, "; ".join(wrong), violates="authorization")
