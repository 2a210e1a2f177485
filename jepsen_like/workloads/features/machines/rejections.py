"""Check that the Machines service rejects invalid requests, and those without permission.

The requests go to the state machine ``Gate``, whose name is "gate". ``expect`` sends a request and checks its
status, which is OK by default. A permission for a state machine is a permission for a key below
``machine/NAME/``, such as that of a method.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final, NamedTuple

from msgspec import msgpack

from tercet.core.rpc_errors import AUTH_FAILED, PERMISSION_DENIED, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.core.wire.proto import rpc_pb2 as etcd
from tercet.net.client.rpc import RpcClient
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


class _Probe(NamedTuple):
    """A request without effects, which shows whether a user has certain permissions."""

    method: str
    request: Any
    needs: dict[str, int]  # READ or WRITE, by key below ``machine/gate/``


#: No user gets a permission for "all".
_PROBES: Final[tuple[_Probe, ...]] = (
    _Probe("Call", _call(), needs={"time": WRITE}),
    _Probe("Call", _call(held=_LOST), needs={"time": WRITE, "lock": READ}),
    _Probe("Call", _query(), needs={"serials": READ}),
    _Probe("Call", _query(is_retry=True), needs={"serials": READ}),
    _Probe("OpenSession", _call(), needs={"time": WRITE}),
    _Probe(
        "CallMany",  # the space tells the checker of rejections that these are not the calls above
        rpc.CallManyRequest(
            calls=[
                rpc.Calls(machine="gate", method=method, arguments=["[ ]"]) for method in ("time", "serials")
            ]
        ),
        needs={"time": WRITE, "serials": READ},
    ),
    _Probe("Events", rpc.EventsRequest(machine="gate"), needs={"@events": READ}),
    _Probe("Subscription", _subscription(), needs={"@subscriptions/s": WRITE, "@events": READ}),
    _Probe("Inspect", _inspect(), needs={"all": READ}),
    _Probe("Manage", _manage(), needs={"all": WRITE}),
    _Probe("ChangeTimers", rpc.ChangeTimersRequest(machine="gate", names=["t"]), needs={"all": WRITE}),
)


async def check_invalid_requests(feature: FeatureClient) -> None:
    """Check the status of 20 random requests of ``_STATUSES``, a default in a result, and the method list."""
    # A successful call shows that the state machine is active, which the expected statuses assume.
    await call(feature, Gate.time)
    checks = []
    for status, requests in _STATUSES.items():
        for method, request in requests:
            checks.append(partial(expect, feature, method, request, status))
    await feature.concurrently(*feature.rng.sample(checks, 20))
    # ``echo`` returns its argument. The request omits ``priority``, so the result must have its default.
    echoed = await expect(feature, "Call", _call(method="echo", arguments='[{"token":1}]'))
    feature.check_equal("a result with a default", echoed.result, '{"token":1,"priority":5}')
    await _check_listed_methods(feature)


async def _check_listed_methods(feature: FeatureClient) -> None:
    """Check that ``List`` shows the methods of ``Gate``, and which of them are queries."""
    listed = await expect(feature, "List", rpc.ListMachinesRequest())
    is_query = {}
    for machine in listed.machines:
        if machine.name == "gate":
            is_query = {method.name: method.query for method in machine.methods}
    expected = {"enter": False, "time": False, "serials": True, "echo": True, "forbidden": True}
    feature.check_equal("the listed methods", is_query, expected)


async def check_permissions(feature: FeatureClient) -> None:
    """Create a user with random permissions, and check which requests of ``_PROBES`` it is denied."""
    rng = feature.rng
    user = f"machine-{unique_number(feature)}"
    keys = ("time", "lock", "serials", "@events", "@subscriptions/s")
    # The user gets either READ or WRITE for each key, never both, so some requests must be denied.
    granted = {key: rng.choice((READ, WRITE)) for key in keys}
    await _create_user(feature, user, granted)
    auth_before = await auth_status(feature)
    violations: list[str] = []
    async with feature.context.client(request_timeout=2.0, login=(user, user)) as user_client:
        send_probe = partial(_send_probe, feature, user_client, granted, violations)
        # The first request runs alone, so that the client has logged in before the concurrent ones.
        await send_probe(rng.choice(_PROBES))
        senders = [partial(send_probe, probe) for probe in rng.sample(_PROBES, 7)]
        await feature.concurrently(*senders)
    # The responses prove nothing if another workload has disabled or changed authentication meanwhile.
    if auth_before.is_enabled:
        auth_after = await auth_status(feature)
        if auth_after == auth_before:
            feature.check(not violations, "; ".join(violations), violates="authorization")


async def _send_probe(
    feature: FeatureClient,
    user_client: RpcClient,
    granted: dict[str, int],
    violations: list[str],
    probe: _Probe,
) -> None:
    """Send a request as a user. If it is wrongly accepted or denied, add a description to ``violations``.

    Args:
        granted: The user's permission, READ or WRITE, for each key.
    """
    response = await send(feature, probe.method, probe.request, user_client)
    if response == AUTH_FAILED:
        raise Indeterminate("the member has not applied the new user yet")
    is_permitted = all(granted.get(key) == permission for key, permission in probe.needs.items())
    # Any other error means that the request has passed the check of permissions.
    was_accepted = response != PERMISSION_DENIED
    if was_accepted != is_permitted:
        text = f"{probe.method} needs {probe.needs} and the user has {granted}, but it returned {response}"
        violations.append(text)


async def _administer(feature: FeatureClient, method: str, **fields: Any) -> None:
    """Call a method of etcd's Auth service, such as "UserAdd", with a request that has these fields."""
    request_class = getattr(etcd, f"Auth{method}Request")
    attempt = partial(call_unary, feature.client, f"Auth/{method}", request_class(**fields))
    await feature.expect_ok(method, attempt)


async def _create_user(feature: FeatureClient, name: str, permissions: dict[str, int]) -> None:
    """Create a user whose password and role are also ``name``, with permissions below ``machine/gate/``."""
    await _administer(feature, "RoleAdd", name=name)
    await _administer(feature, "UserAdd", name=name, password=name)
    # The role and the user exist now, so the grants can run in any order.
    grants = [partial(_administer, feature, "UserGrantRole", user=name, role=name)]
    for key, permission_type in permissions.items():
        permission = {"permType": permission_type, "key": f"machine/gate/{key}".encode()}
        grants.append(partial(_administer, feature, "RoleGrantPermission", name=name, perm=permission))
    await feature.concurrently(*grants)
