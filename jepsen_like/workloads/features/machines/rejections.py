"""Check that the Machines service rejects exactly the requests that lack a permission.

The requests go to the state machine ``Gate``, whose name is "gate". It has the command ``time`` and the query
``serials``. No member runs a state machine named "missing". A permission for a state machine is a permission
for a key below ``machine/NAME/``, such as that of a method.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final, NamedTuple

from tercet.core.rpc_errors import AUTH_FAILED, PERMISSION_DENIED
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.core.wire.proto import rpc_pb2 as etcd
from tercet.net.client.rpc.client import RpcClient
from tercet.sim.common.objects import ObjectId
from tercet.sim.faults.operator import call_unary

from ..auth.model import READ, WRITE
from ..base import FeatureClient, Indeterminate
from .operations import Manage
from .requests import auth_status, send_allowing_rejection, unique_number

# Each of these returns a well-formed request. Keyword arguments add or replace fields.
_command_request: Final[Any] = partial(rpc.CallRequest, machine="gate", method="time")
_query_request: Final[Any] = partial(_command_request, method="serials", arguments="[[]]")
_inspect_request: Final[Any] = partial(rpc.InspectRequest, machine="gate")
_subscription_request: Final[Any] = partial(
    rpc.SubscriptionRequest, machine="gate", name="s", action=rpc.SubscriptionRequest.REMOVE
)
_manage_request: Final[Any] = partial(Manage, machine="missing", id=1, kind=Manage.DELETE)

#: A lock whose key does not exist.
_LOST_LOCK: Final = rpc.Held(key=b"machine/gate/lock", create_revision=1)


class _PermissionProbe(NamedTuple):
    """A request without effects, which shows whether a user has certain permissions."""

    method: str
    request: Any
    required_permissions: dict[str, int]  # READ or WRITE, by key below ``machine/gate/``


#: The keys below ``machine/gate/`` for which the user of ``check_permissions`` gets a permission.
_GRANTED_KEYS: Final = ("time", "lock", "serials", "@events", "@subscriptions/s")
_CONCURRENT_PROBES: Final = 7
#: The key "all" stands for a permission that the user never has.
_PROBES: Final[tuple[_PermissionProbe, ...]] = (
    _PermissionProbe("Call", _command_request(), required_permissions={"time": WRITE}),
    _PermissionProbe(
        "Call", _command_request(held=_LOST_LOCK), required_permissions={"time": WRITE, "lock": READ}
    ),
    _PermissionProbe("Call", _query_request(), required_permissions={"serials": READ}),
    _PermissionProbe("OpenSession", _command_request(), required_permissions={"time": WRITE}),
    _PermissionProbe(
        "CallMany",
        # ``sim.checkers.rejections`` identifies a call by its text. The space in the arguments keeps it from
        # taking an effect of these calls for one of a rejected call above.
        rpc.CallManyRequest(
            calls=[
                rpc.Calls(machine="gate", method=method, arguments=["[ ]"]) for method in ("time", "serials")
            ]
        ),
        required_permissions={"time": WRITE, "serials": READ},
    ),
    _PermissionProbe("Events", rpc.EventsRequest(machine="gate"), required_permissions={"@events": READ}),
    _PermissionProbe(
        "Subscription",
        _subscription_request(),
        required_permissions={"@subscriptions/s": WRITE, "@events": READ},
    ),
    _PermissionProbe("Inspect", _inspect_request(), required_permissions={"all": READ}),
    _PermissionProbe("TableKeys", rpc.TableKeysRequest(machine="gate"), required_permissions={"all": READ}),
    _PermissionProbe("Manage", _manage_request(), required_permissions={"all": WRITE}),
    _PermissionProbe(
        "ChangeTimers",
        rpc.ChangeTimersRequest(machine="gate", names=["t"]),
        required_permissions={"all": WRITE},
    ),
)


async def check_permissions(feature: FeatureClient) -> None:
    """Create a user with random permissions, and check that exactly its permitted requests are accepted."""
    user = f"machine-{unique_number(feature)}"
    feature.involve(ObjectId.user(user))
    # The user gets either READ or WRITE for each key, never both, so some requests must be denied.
    granted = {key: feature.rng.choice((READ, WRITE)) for key in _GRANTED_KEYS}
    await _create_user(feature, user, granted)

    auth_before = await auth_status(feature)
    violations = await _find_violations(feature, user, granted)
    # Other workloads can turn authentication on and off, and without it, no request is denied. So the
    # responses count only if it was enabled before the requests, and its status is still the same after them.
    if not auth_before.is_enabled:
        return
    auth_after = await auth_status(feature)
    if auth_after == auth_before:
        feature.check(not violations, "; ".join(violations), violates="authorization")


async def _find_violations(feature: FeatureClient, user: str, granted: dict[str, int]) -> list[str]:
    """Send random requests as a user, and describe each one that is wrongly accepted or wrongly denied.

    Args:
        user: The user's name, which is also its password.
        granted: The user's permission, READ or WRITE, for each key.
    """
    rng = feature.rng
    violations: list[str] = []
    async with feature.context.client(request_timeout=2.0, login=(user, user)) as user_client:

        async def try_probe(probe: _PermissionProbe) -> None:
            violation = await _probe_for_violation(feature, user_client, granted, probe)
            if violation is not None:
                violations.append(violation)

        # The first request runs alone, so that the client has logged in before the concurrent ones.
        await try_probe(rng.choice(_PROBES))
        senders = [partial(try_probe, probe) for probe in rng.sample(_PROBES, _CONCURRENT_PROBES)]
        await feature.concurrently(*senders)
    return violations


async def _probe_for_violation(
    feature: FeatureClient, user_client: RpcClient, granted: dict[str, int], probe: _PermissionProbe
) -> str | None:
    """Send a request as a user. Return None if it is accepted or denied as it should be, else a description.

    Args:
        user_client: A client that logs in as the user.
        granted: The user's permission, READ or WRITE, for each key.
    """
    response = await send_allowing_rejection(feature, probe.method, probe.request, user_client)
    if response == AUTH_FAILED:
        raise Indeterminate("the member has not applied the new user yet")
    required = probe.required_permissions
    # WRITE does not include READ, so the granted permission must equal the required one.
    is_permitted = all(granted.get(key) == permission for key, permission in required.items())
    # Any other error means that the request has passed the check of permissions.
    was_accepted = response != PERMISSION_DENIED
    if was_accepted == is_permitted:
        return None
    return f"{probe.method} needs {required} and the user has {granted}, but it returned {response}"


async def _call_auth_service(feature: FeatureClient, method: str, **fields: Any) -> None:
    """Call a method of etcd's Auth service, such as "UserAdd", with a request that has these fields."""
    request_class = getattr(etcd, f"Auth{method}Request")
    attempt = partial(call_unary, feature.client, f"Auth/{method}", request_class(**fields))
    await feature.expect_ok(method, attempt)


async def _create_user(feature: FeatureClient, name: str, permissions: dict[str, int]) -> None:
    """Create a user whose password and role are also ``name``, with permissions below ``machine/gate/``."""
    await _call_auth_service(feature, "RoleAdd", name=name)
    await _call_auth_service(feature, "UserAdd", name=name, password=name)
    # The role and the user exist now, so the grants can run in any order.
    grants = [partial(_call_auth_service, feature, "UserGrantRole", user=name, role=name)]
    for key, permission_type in permissions.items():
        permission = {"permType": permission_type, "key": f"machine/gate/{key}".encode()}
        grants.append(partial(_call_auth_service, feature, "RoleGrantPermission", name=name, perm=permission))
    await feature.concurrently(*grants)
