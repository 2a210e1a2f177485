"""Tercet: a cluster framework for Trio with a deterministic simulator, compatible with etcd.

This module is the public API::

    async with tercet.connect("localhost:2379") as db:
        await db.put("greeting", "hello")

``tercet.net`` and the other subpackages are internal and may change. Names are imported on first use, so
importing this module is cheap.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tercet.core import __version__
    from tercet.core.errors import OutcomeUnknown, Rejected, TercetError, Unavailable
    from tercet.jepsen_like.history.format import Operation
    from tercet.jepsen_like.testing.history import History
    from tercet.jepsen_like.testing.local_cluster import LocalCluster
    from tercet.net.client.client import Client
    from tercet.net.client.conflict import Conflict
    from tercet.net.client.connect import connect
    from tercet.net.client.leadership import Leadership
    from tercet.net.client.lease import Lease, LeaseLost
    from tercet.net.client.observe import Observer
    from tercet.net.client.recipes.election import Election, LeaderHandle
    from tercet.net.client.recipes.health import HealthCheck
    from tercet.net.client.recipes.mutex import LockHandle, NotAcquired
    from tercet.net.client.recipes.queue import Job, Queue
    from tercet.net.client.recipes.registry import Registry
    from tercet.net.client.recipes.spread.view import Placement, Spread
    from tercet.net.client.rpc.errors import (
        ClusterMismatch,
        ClusterRestored,
        Compacted,
        SessionExpired,
        Unreachable,
    )
    from tercet.net.client.rpc.values import KeyValue, Member, Status
    from tercet.net.client.state_machines import EventsLost, NamedSubscription, Subscription
    from tercet.net.client.sync import SyncClient, SyncTransaction, connect_sync
    from tercet.net.client.transaction import Transaction
    from tercet.net.client.txn_builder import Key, Prefix, TxnResult
    from tercet.net.client.values import Event, Listing
    from tercet.net.client.watch import WatchStream
    from tercet.net.common.cluster_health import Health
    from tercet.net.common.situations import reached
    from tercet.net.embed.embedded import MemberStopped, member
    from tercet.net.statemachine.base import StateMachine
    from tercet.net.statemachine.declare import command, convert, field, query
    from tercet.net.statemachine.errors import IdempotencyKeyReused, StateMachineError
    from tercet.net.statemachine.table import Table
    from tercet.sim.faults.kind import Fault
    from tercet.sim.search.simulate import simulate
    from tercet.sim.testbed.host import SimulatedHost
    from tercet.sim.testbed.world import SimulatedWorld
    from tercet.sim.violation import PropertyViolation

__all__ = [
    "Client",
    "ClusterMismatch",
    "ClusterRestored",
    "Compacted",
    "Conflict",
    "Election",
    "Event",
    "EventsLost",
    "Fault",
    "Health",
    "HealthCheck",
    "History",
    "IdempotencyKeyReused",
    "Job",
    "Key",
    "KeyValue",
    "LeaderHandle",
    "Leadership",
    "Lease",
    "LeaseLost",
    "Listing",
    "LocalCluster",
    "LockHandle",
    "Member",
    "MemberStopped",
    "NamedSubscription",
    "NotAcquired",
    "Observer",
    "Operation",
    "OutcomeUnknown",
    "Placement",
    "Prefix",
    "PropertyViolation",
    "Queue",
    "Registry",
    "Rejected",
    "SessionExpired",
    "SimulatedHost",
    "SimulatedWorld",
    "Spread",
    "StateMachine",
    "StateMachineError",
    "Status",
    "Subscription",
    "SyncClient",
    "SyncTransaction",
    "Table",
    "TercetError",
    "Transaction",
    "TxnResult",
    "Unavailable",
    "Unreachable",
    "WatchStream",
    "__version__",
    "command",
    "connect",
    "connect_sync",
    "convert",
    "field",
    "member",
    "query",
    "reached",
    "simulate",
]

#: The module that defines each name. Each name is also imported above, for editors and type checkers.
_EXPORTS = {
    "core": ("__version__",),
    "net.statemachine.base": ("StateMachine",),
    "net.statemachine.table": ("Table",),
    "net.statemachine.declare": ("command", "convert", "field", "query"),
    "core.errors": ("OutcomeUnknown", "Rejected", "TercetError", "Unavailable"),
    "jepsen_like.history.format": ("Operation",),
    "jepsen_like.testing.history": ("History",),
    "sim.violation": ("PropertyViolation",),
    "jepsen_like.testing.local_cluster": ("LocalCluster",),
    "sim.search.simulate": ("simulate",),
    "net.client.rpc.errors": (
        "ClusterMismatch",
        "ClusterRestored",
        "Compacted",
        "SessionExpired",
        "Unreachable",
    ),
    "net.client.leadership": ("Leadership",),
    "net.client.state_machines": ("EventsLost", "NamedSubscription", "Subscription"),
    "net.statemachine.errors": ("IdempotencyKeyReused", "StateMachineError"),
    "net.client.connect": ("connect",),
    "net.client.conflict": ("Conflict",),
    "net.client.client": ("Client",),
    "net.client.recipes.election": ("Election", "LeaderHandle"),
    "net.client.txn_builder": ("Key", "Prefix", "TxnResult"),
    "net.client.rpc.values": ("KeyValue", "Member", "Status"),
    "net.client.sync": ("SyncClient", "SyncTransaction", "connect_sync"),
    "net.client.lease": ("Lease", "LeaseLost"),
    "net.client.recipes.mutex": ("LockHandle", "NotAcquired"),
    "net.embed.embedded": ("MemberStopped", "member"),
    "net.client.recipes.queue": ("Job", "Queue"),
    "net.client.recipes.health": ("HealthCheck",),
    "net.client.recipes.registry": ("Registry",),
    "net.client.recipes.spread.view": ("Placement", "Spread"),
    "net.client.transaction": ("Transaction",),
    "net.client.values": ("Event", "Listing"),
    "net.client.observe": ("Observer",),
    "net.client.watch": ("WatchStream",),
    "net.common.cluster_health": ("Health",),
    "net.common.situations": ("reached",),
    "sim.faults.kind": ("Fault",),
    "sim.testbed.host": ("SimulatedHost",),
    "sim.testbed.world": ("SimulatedWorld",),
}
_MODULES = {name: module for module, names in _EXPORTS.items() for name in names}
_NEED_TESTING_EXTRA = frozenset({"SimulatedWorld", "simulate"})


if not TYPE_CHECKING:  # with a visible __getattr__, type checkers would accept any name

    def __getattr__(name: str) -> object:
        """Import a public name on first use, and cache it in this module."""
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        try:
            module = import_module(f"{__name__}.{_MODULES[name]}")
        except ModuleNotFoundError as missing:
            if name in _NEED_TESTING_EXTRA:
                missing.add_note(f"To use tercet.{name}, install Tercet with the 'testing' extra.")
            raise
        value = getattr(module, name)
        globals()[name] = value
        return value

    def __dir__() -> list[str]:
        from importlib.util import find_spec

        names = {*globals(), *__all__}
        # help() and inspect.getmembers() load every listed name, and fail if one cannot be imported.
        if not (find_spec("hypothesis") and find_spec("time_machine")):
            names -= _NEED_TESTING_EXTRA
        return sorted(names)
