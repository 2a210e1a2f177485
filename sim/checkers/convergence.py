"""Check that the members of a healed cluster converge on the same state, in memory and on disk.

The check compares the applied index, the whole state machine, etcd's hash of the key history, some metrics,
and the state that each member would recover from its disk. It cannot succeed while entries are still being
applied or written, so the caller polls.
"""

from __future__ import annotations

from tercet.core.machine import Machine
from tercet.core.mvcc.hashing import hash_history
from tercet.net.node.node import Node
from tercet.net.parts import MemberParts

from ..cluster import Cluster
from ..violation import Checker, Violation
from ..world.probe import SimProbe
from .restart import RECOVERY_ERRORS, chunk_difference, recovered_copy
from .state_diff import describe_difference, describe_rows
from .state_dump import dump

__all__ = ["ConvergenceChecker"]

_METRICS = (
    "etcd_debugging_mvcc_keys_total",
    "etcd_debugging_auth_revision",
    "tercet_machine_suspended_timers",
)


class ConvergenceChecker:
    """Inspects the members' memory directly, so it does not perturb the run with client requests."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        #: By member: how its disk differed from its memory, or "". Each is compared at its own time, because
        #: backend commits can stay out of phase while a timer keeps proposing.
        self._disk_differences: dict[str, str] = {}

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
        for name, node in nodes.items():
            if self._disk_differences.get(name) != "" and not _unwritten(self._cluster.parts[name]):
                self._disk_differences[name] = self._disk_difference(name, node)
        late = [name for name in nodes if name not in self._disk_differences or nodes[name].applies_in_steps]
        if late:
            return Violation(
                Checker.LIVENESS, "backend commit", "its applied state is not persisted", late[0]
            )
        if found := _difference({name: node.machine for name, node in nodes.items()}):
            return Violation(Checker.DIVERGENCE, "convergence", found)
        if found := describe_rows({name: self._metrics(name) for name in nodes}):
            return Violation(Checker.DIVERGENCE, "convergence", found)
        for name in nodes:
            if difference := self._disk_differences[name]:
                return Violation(Checker.DIVERGENCE, "memory equals disk", difference, name)
        return None

    def _disk_difference(self, name: str, node: Node) -> str:
        """Return how the state that a member would recover differs from its memory, or ""."""
        committer = self._cluster.parts[name].committer
        try:
            with recovered_copy(self._cluster, name, None) as recovered:
                difference = _difference({name: node.machine, "its disk": recovered.committer.machine})
                if not difference and not committer._busy.locked():
                    return chunk_difference(name, committer, recovered.committer)
                return difference
        except RECOVERY_ERRORS as error:
            return f"it could not restart: {type(error).__name__}: {error}"

    def _metrics(self, name: str) -> dict[str, str]:
        """Collect all metrics of a member, and return those that describe the replicated state."""
        probe = self._cluster.sim.world_for(name).probe
        assert isinstance(probe, SimProbe)
        samples = [sample for source in probe.sources for sample in source()]
        return {
            f"{one.metric}{one.labels or ''}": f"{one.value:g}" for one in samples if one.metric in _METRICS
        }


def _unwritten(parts: MemberParts) -> bool:
    committer, machine = parts.committer, parts.node.machine
    return committer.meta.index != machine.applied_index or parts.node.applies_in_steps


def _difference(machines: dict[str, Machine]) -> str:
    """Return how the states differ, or ""."""
    if found := describe_difference({where: dump(machine) for where, machine in machines.items()}):
        return found
    hashes = {where: hash_history(one.store, one.store.revision) for where, one in machines.items()}
    return describe_rows({where: {"the hash of the keys": f"{one:08x}"} for where, one in hashes.items()})
