"""Every public operation of the client is used by a workload of the default campaign.

The operations come from the classes that ``tercet`` exports and from the classes that their methods return.
The workloads run in the simulator, and only a call from outside the client counts.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable, Iterator
from functools import wraps
from typing import Any, TypeVar

import pytest

import tercet
from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.jepsen_like.workloads.registry import WORKLOADS

from tests.support.plans import faults_for

CLIENT = "tercet.net.client."
#: The modules without operations. ``rpc`` exports only errors and value types, and ``bridges`` wraps Client.
INTERNAL = (f"{CLIENT}rpc.", f"{CLIENT}bridges.")
PROTOCOL_METHODS = ("__anext__", "__aenter__", "__bool__")

#: The operations that no workload can use, by class or by full name, with the reason.
EXEMPT = {
    "Attempt.end": "Only the worker calls it.",
    "Attempt.fence": "Only the writes of Client call it.",
    "Attempt.fenced_call": "Only the writes of Client call it.",
    "Attempt.lose": "Only the worker calls it.",
    "AttemptFence": "It is internal, and only the writes of Client use it.",
    "Client.leave": "It needs an embedded member; the state machine of the life cycle uses it.",
    "Client.metrics": "It sends no request.",
    "Client.save_snapshot": "It writes with the os module, which a campaign does not simulate.",
    "KeyFence": "It is internal, and only the blocks and the writes of Client use it.",
    "LeaderHandle.plain_handle": "Only the writes of Client call it.",
    "LockHandle.fenced_call": "Only the writes of Client call it.",
    "LockHandle.plain_handle": "Only the writes of Client call it.",
    "Transaction.commit": "Only Client.transaction calls it.",
}
#: The workloads that use the public client. A run has those of one row.
WORKLOAD_ROWS = (
    ("client-api", "client-transactions", "client-leases", "watchers"),
    ("election", "semaphore", "barriers", "registries", "jobs"),
    ("mirrors", "remote-calls"),
    ("lock", "queues", "spread", "machine-client", "members"),
)


def public_classes() -> dict[str, type]:
    """Return the client's exported classes, and the classes that a public method of these returns."""
    exported = [getattr(tercet, name) for name in tercet.__all__]
    known = {
        name: value
        for path, module in list(sys.modules.items())
        if path.startswith(CLIENT) and not path.startswith(INTERNAL)
        for name, value in vars(module).items()
        if inspect.isclass(value) and value.__module__ == path and not name.startswith("_")
    }
    classes = [value for value in known.values() if value in exported]
    for owner in classes:
        if owner.__name__ not in EXEMPT:
            for _, function in operations_of(owner):
                for word in re.findall(r"\w+", str(function.__annotations__.get("return"))):
                    is_type_variable = isinstance(function.__globals__.get(word), TypeVar)
                    if word in known and known[word] not in classes and not is_type_variable:
                        classes.append(known[word])
    return {owner.__name__: owner for owner in classes}


def operations_of(owner: type) -> Iterator[tuple[str, Callable[..., Any]]]:
    """Yield the names and functions of the public methods and properties that a class defines."""
    parts = owner.__mro__ if owner is tercet.Client else [owner]
    for name, value in [item for part in parts for item in vars(part).items()]:
        if not name.startswith("_") or name in PROTOCOL_METHODS:
            function = value.fget if isinstance(value, property) else getattr(value, "__func__", value)
            if inspect.isfunction(function):
                yield name, function


def recording(function: Callable[..., Any], name: str, unused: set[str]) -> Callable[..., Any]:
    """Return a function that also removes ``name`` from ``unused``, unless the client itself calls it."""

    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if not sys._getframe(1).f_globals["__name__"].startswith(CLIENT):
            unused.discard(name)
        return function(*args, **kwargs)

    return wrapper


@pytest.mark.costly
def test_default_workloads_use_every_public_operation(monkeypatch: pytest.MonkeyPatch) -> None:
    classes = public_classes()
    unused: set[str] = set()
    for class_name, owner in classes.items():
        for name, function in list(operations_of(owner)):
            unused.add(f"{class_name}.{name}")
            wrapper: Any = recording(function, f"{class_name}.{name}", unused)
            original = inspect.getattr_static(owner, name)
            if isinstance(original, property | classmethod | staticmethod):
                wrapper = type(original)(wrapper)
            monkeypatch.setattr(owner, name, wrapper)
    assert set(EXEMPT) <= {*classes, *unused}, "an exemption names nothing"
    assert {"Client.put", "Pages.__anext__", "Lease.remaining"} <= unused
    unused -= {name for name in unused if name in EXEMPT or name.partition(".")[0] in EXEMPT}

    for seed in range(1, 13):
        features = WORKLOAD_ROWS[seed % len(WORKLOAD_ROWS)]
        assert all(WORKLOADS[name].drawn for name in features)
        plan = Plan(
            seed=seed, nodes=1, seconds=1.0, clients=3, pause_ms=2000, workloads=("register", *features),
            schedule=faults_for(features, (), 1.0), knobs={},
        )  # fmt: skip
        outcome, _ = run_plan(plan)
        assert outcome.verdict == "valid", outcome.reason
        if not unused:
            return
    pytest.fail(f"no workload uses {sorted(unused)}: add them to a workload, or its name to WORKLOAD_ROWS")
