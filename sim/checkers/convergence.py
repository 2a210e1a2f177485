"""Check that the members of a healed cluster converge on the same state, in memory and on disk.

The check compares the applied index, the whole state machine, etcd's hash of the key history,
and the state that each member would load from its backend. It cannot succeed while entries are still being
applied or written, so the caller polls.
"""

from __future__ import annotations

from tercet.core.backend_schema import load_machine
from tercet.core.errors import TercetError
from tercet.core.machine import Machine
from tercet.core.mvcc.hashing import hash_history
from tercet.net.node.node import Node
from tercet.net.parts import MemberParts

from ..cluster import Cluster
from ..violation import Checker, Violation
from .state_diff import describe_difference, describe_rows

__all__ = ["ConvergenceChecker"]


class ConvergenceChecker:
    """Inspects the members' memory directly, so it does not perturb the run with client requests."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def violation(self) -> Violation | None:
        """Return what has not converged yet, or None."""
        nodes: dict[str, Node] = {}
        for name in self._cluster.names:
            node = self._cluster.nodes.get(name)
            if node is None or not self._cluster.sim.running(name):
                return Violation(Checker.LIVENESS, "availability", "it is not running", name)
            nodes[name] = node
        indexes = {name: node.machine.applied_index for name, node in nodes.items()}
        if len(dict.fromkeys(indexes.values())) > 1:
            listed = ", ".join(f"{name} {index}" for name, index in indexes.items())
            return Violation(Checker.DIVERGENCE, "convergence", f"the applied indexes are {listed}")
        late = [name for name in nodes if _unwritten(self._cluster.parts[name])]
        if late:
            return Violation(
                Checker.LIVENESS, "backend commit", "its applied state is not persisted", late[0]
            )
        if found := _difference({name: node.machine for name, node in nodes.items()}):
            return Violation(Checker.DIVERGENCE, "convergence", found)
        for name, node in nodes.items():
            try:
                found = _difference({name: node.machine, "its disk": _on_disk(self._cluster.parts[name])})
            except (TercetError, OSError) as error:
                found = f"the backend cannot be loaded: {type(error).__name__}: {error}"
            if found:
                return Violation(Checker.DIVERGENCE, "memory equals disk", found, name)
        return None


def _unwritten(parts: MemberParts) -> bool:
    committer, machine = parts.committer, parts.node.machine
    return committer.meta.index != machine.applied_index


def _difference(machines: dict[str, Machine]) -> str:
    """Return how the states differ, or ""."""
    snapshots = {where: machine.snapshot() for where, machine in machines.items()}
    if len(set(snapshots.values())) > 1:
        return (
            describe_difference(snapshots) or f"the states of {', '.join(machines)} are encoded differently"
        )
    hashes = {where: hash_history(one.store, one.store.revision) for where, one in machines.items()}
    return describe_rows({where: {"the hash of the keys": f"{one:08x}"} for where, one in hashes.items()})


def _on_disk(parts: MemberParts) -> Machine:
    """Return the state that a restart would load from the backend."""
    machine = load_machine(parts.committer.backend).machine
    found, live = machine.store.value_cache, parts.node.machine.store.value_cache
    found.fetch, found.fetch_all = live.fetch, live.fetch_all
    return machine
