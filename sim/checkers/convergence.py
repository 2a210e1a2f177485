"""Check that the members of a healed cluster converge on the same state, in memory and on disk.

The check compares the applied index, etcd's hash of the key history, the digest of the whole state machine,
and the state that each member would load from its backend. It cannot succeed while entries are still being
applied or written, so the caller polls.
"""

from __future__ import annotations

from tercet.core.backend_schema import load_machine
from tercet.core.errors import TercetError
from tercet.core.machine import Machine
from tercet.core.mvcc.hashing import hash_history
from tercet.net.node.node import Node

from ..cluster import Cluster

__all__ = ["ConvergenceChecker"]


class ConvergenceChecker:
    """Inspects the members' memory directly, so it does not perturb the run with client requests."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def problem(self) -> str:
        """Return a description of what has not converged yet, or ""."""
        nodes: dict[str, Node] = {}
        for name in self._cluster.names:
            node = self._cluster.nodes.get(name)
            if node is None or not self._cluster.sim.running(name):
                return f"{name} is not running"
            nodes[name] = node
        indexes = {name: node.machine.applied_index for name, node in nodes.items()}
        if len(dict.fromkeys(indexes.values())) > 1:
            return ("state divergence: applied indexes are ") + ", ".join(
                f"{n} {index}" for n, index in indexes.items()
            )
        late = [name for name, node in nodes.items() if _unwritten(node)]
        if late:
            return f"applied state is not persisted on {', '.join(late)}"
        states = {name: _fingerprint(node.machine) for name, node in nodes.items()}
        if len(dict.fromkeys(states.values())) > 1:
            return "state divergence: " + ", ".join(f"{name} {state}" for name, state in states.items())
        for name, node in nodes.items():
            found = _on_disk(node)
            if found != states[name]:
                return f"state divergence: {name} has {states[name]} in memory but {found} on disk"
        return ""


def _unwritten(node: Node) -> bool:
    committer, machine = node.committer, node.machine
    return committer is not None and committer.meta.index != machine.applied_index


def _fingerprint(machine: Machine) -> str:
    store = machine.store
    hashed = hash_history(store, store.revision)
    return f"{machine.applied_index}/{store.revision}/{store.compacted}/{hashed:08x}/{machine.digest().hex()}"


def _on_disk(node: Node) -> str:
    """Return the fingerprint of the state that a restart would load from the backend."""
    assert node.committer is not None
    try:
        machine = load_machine(node.committer.backend).machine
        found, live = machine.store.value_cache, node.machine.store.value_cache
        found.fetch, found.fetch_all = live.fetch, live.fetch_all
        return _fingerprint(machine)
    except (TercetError, OSError) as error:
        return f"{type(error).__name__}: {error}"
