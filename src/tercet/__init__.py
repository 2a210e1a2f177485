"""Tercet: an etcd-compatible cluster whose whole stack also runs inside a deterministic simulator.

This module is what programs are built on::

    async with tercet.connect("localhost:2379") as db:
        await db.put("greeting", "hello")

Everything else, ``tercet.net`` and its sisters, is inner and may change. Names are loaded when they are first
asked for, so that importing this module costs next to nothing.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tercet.core import __version__
    from tercet.core.custom.declare import StateMachine, command, query
    from tercet.core.errors import OutcomeUnknown, Rejected, TercetError
    from tercet.jepsen_like.testing.local_cluster import LocalCluster
    from tercet.jepsen_like.testing.simulate import simulate
    from tercet.net.client.errors import ClusterRestored, Compacted, Unreachable
    from tercet.net.database.conflict import Conflict
    from tercet.net.database.connect import connect
    from tercet.net.database.database import Database
    from tercet.net.database.election import Election, Office
    from tercet.net.database.key import Key, Outcome
    from tercet.net.database.lease import Lease, LeaseLost
    from tercet.net.database.line import Held, NotAcquired
    from tercet.net.database.member import MemberStopped, member
    from tercet.net.database.queue import Job, Queue
    from tercet.net.database.registry import Registry
    from tercet.net.database.transaction import Transaction
    from tercet.net.database.values import Event, KeyValue, Listing
    from tercet.net.database.views import Views
    from tercet.net.database.watch import Changes
    from tercet.sim.testbed.host import SimulatedHost
    from tercet.sim.testbed.world import SimulatedWorld

__all__ = [
    "Changes", "ClusterRestored", "Compacted", "Conflict", "Database", "Election", "Event", "Held", "Job",
    "Key", "KeyValue", "Lease", "LeaseLost", "Listing", "LocalCluster", "MemberStopped", "NotAcquired",
    "Office", "Outcome", "OutcomeUnknown", "Queue", "Registry", "Rejected", "SimulatedHost", "SimulatedWorld",
    "StateMachine", "TercetError", "Transaction", "Unreachable", "Views", "__version__", "command", "connect",
    "member", "query", "simulate",
]

#: The module of each name, which must be imported above, too, for editors and type checkers.
_PLACES = {
    "core": ("__version__",),
    "core.custom.declare": ("StateMachine", "command", "query"),
    "core.errors": ("OutcomeUnknown", "Rejected", "TercetError"),
    "jepsen_like.testing.local_cluster": ("LocalCluster",),
    "jepsen_like.testing.simulate": ("simulate",),
    "net.client.errors": ("ClusterRestored", "Compacted", "Unreachable"),
    "net.database.connect": ("connect",),
    "net.database.conflict": ("Conflict",),
    "net.database.database": ("Database",),
    "net.database.election": ("Election", "Office"),
    "net.database.key": ("Key", "Outcome"),
    "net.database.lease": ("Lease", "LeaseLost"),
    "net.database.line": ("Held", "NotAcquired"),
    "net.database.member": ("MemberStopped", "member"),
    "net.database.queue": ("Job", "Queue"),
    "net.database.registry": ("Registry",),
    "net.database.transaction": ("Transaction",),
    "net.database.values": ("Event", "KeyValue", "Listing"),
    "net.database.views": ("Views",),
    "net.database.watch": ("Changes",),
    "sim.testbed.host": ("SimulatedHost",),
    "sim.testbed.world": ("SimulatedWorld",),
}
_MODULES = {name: module for module, names in _PLACES.items() for name in names}


if not TYPE_CHECKING:  # a type checker would take any name for granted

    def __getattr__(name: str) -> object:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        found = globals()[name] = getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
        return found

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
