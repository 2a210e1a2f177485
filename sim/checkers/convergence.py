"""Check that the members of a healed cluster converge on the same state, in memory and on disk.

The check compares the applied index, the whole state machine, etcd's hash of the key history, some metrics,
and the state that each member would recover from its disk. It cannot succeed while entries are still being
applied or written, so the caller polls.
"""

from __future__ import annotations

from tercet.core.machine import Machine
from tercet.core.mvcc.hashing import hash_history
from tercet.net.replica.replica import Replica
from tercet.net.server.parts import MemberParts
from tercet.net.telemetry.metrics import Sample

from ..cluster import Cluster
from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation
from ..world.probe import SimProbe
from .restart import RECOVERY_ERRORS, chunk_difference, recovered_copy
from .state_diff import describe_rows, find_difference
from .state_dump import dump

_STORAGE = ObjectId.component(Component.STORAGE)
#: The metrics that describe the replicated state, each with the component that it describes.
_METRICS = {
    "etcd_debugging_mvcc_keys_total": Component.STORAGE,
    "etcd_debugging_auth_revision": Component.AUTH,
    "tercet_machine_suspended_timers": Component.MACHINES,
}


class ConvergenceChecker:
    """Inspects the members' memory directly, so it does not perturb the run with client requests."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        #: By member: how its disk differed from its memory, or None. Each is compared at its own time,
        #: because backend commits can stay out of phase while a timer keeps proposing.
        self._disk_differences: dict[str, Discrepancy | None] = {}

    def violation(self) -> Violation | None:
        """Return the first respect in which the members have not converged yet, or None.

        Call this repeatedly. A member's disk is compared only at a call at which it has no unsaved state.
        """
        replicas: dict[str, Replica] = {}
        for name in self._cluster.names:
            replica = self._cluster.replicas.get(name)
            if replica is None or not self._cluster.sim.running(name):
                discrepancy = Discrepancy("it is not running", (_STORAGE,))
                return discrepancy.violation(Checker.LIVENESS, "availability", name)
            replicas[name] = replica
        if difference := _index_difference(replicas):
            return difference.violation(Checker.DIVERGENCE, "convergence")

        self._compare_disks(replicas)
        for name, replica in replicas.items():
            has_disk_been_compared = name in self._disk_differences
            if not has_disk_been_compared or replica.applies_in_steps:
                return self._describe_unsaved(name).violation(Checker.LIVENESS, "backend commit", name)
        return self._divergence(replicas)

    def _divergence(self, replicas: dict[str, Replica]) -> Violation | None:
        """Return how members at the same index differ from each other or from their disks, or None."""
        machines = {name: replica.machine for name, replica in replicas.items()}
        difference = _state_difference(machines) or self._metrics_difference()
        if difference:
            return difference.violation(Checker.DIVERGENCE, "convergence")
        for name in replicas:
            if difference := self._disk_differences[name]:
                difference = difference.with_objects(_STORAGE)
                return difference.violation(Checker.DIVERGENCE, "memory equals disk", name)
        return None

    def _compare_disks(self, replicas: dict[str, Replica]) -> None:
        """Compare the disk of each member that has saved its state, unless it has been equal before."""
        for name, replica in replicas.items():
            was_equal = name in self._disk_differences and self._disk_differences[name] is None
            if not was_equal and not _has_unsaved_state(self._cluster.parts[name]):
                self._disk_differences[name] = self._disk_difference(name, replica)

    def _describe_unsaved(self, name: str) -> Discrepancy:
        parts = self._cluster.parts[name]
        saved_index = parts.committer.meta.index
        return Discrepancy(
            "its applied state is not persisted",
            (ObjectId.entry(saved_index + 1), _STORAGE),
            expected=f"its backend has entry {parts.replica.machine.applied_index}",
            seen=f"its backend ends at entry {saved_index}",
        )

    def _disk_difference(self, name: str, replica: Replica) -> Discrepancy | None:
        """Return how the state that a member would recover differs from its memory, or None."""
        committer = self._cluster.parts[name].committer
        try:
            with recovered_copy(self._cluster.registered[name], None) as recovered:
                difference = _state_difference(
                    {name: replica.machine, "its disk": recovered.committer.machine}
                )
                # The chunks can be compared only while no commit is in progress.
                if not difference and not committer._busy.locked():
                    return chunk_difference(name, committer, recovered.committer)
                return difference
        except RECOVERY_ERRORS as error:
            return Discrepancy(f"it could not restart: {type(error).__name__}: {error}", ())

    def _metrics_difference(self) -> Discrepancy | None:
        """Return how the members differ in the first of ``_METRICS`` on which they disagree, or None."""
        samples = {name: self._samples(name) for name in self._cluster.names}
        for metric, component in _METRICS.items():
            rows = {name: _rows_of_metric(metric, samples[name]) for name in samples}
            if text := describe_rows(rows):
                return Discrepancy(text, (ObjectId.component(component),))
        return None

    def _samples(self, name: str) -> list[Sample]:
        """Collect all metrics of a member, and return those that describe the replicated state."""
        probe = self._cluster.sim.world_for(name).probe
        assert isinstance(probe, SimProbe)
        return [sample for source in probe.sources for sample in source() if sample.metric in _METRICS]


def _has_unsaved_state(parts: MemberParts) -> bool:
    committer = parts.committer
    machine = parts.replica.machine
    return committer.meta.index != machine.applied_index or parts.replica.applies_in_steps


def _rows_of_metric(metric: str, samples: list[Sample]) -> dict[str, str]:
    """Return the values of one metric as text, by its name with the labels."""
    matching = [sample for sample in samples if sample.metric == metric]
    return {f"{metric}{sample.labels or ''}": f"{sample.value:g}" for sample in matching}


def _index_difference(replicas: dict[str, Replica]) -> Discrepancy | None:
    """Return how the applied indexes differ, or None. The result points to the slowest member."""
    indexes = {name: replica.machine.applied_index for name, replica in replicas.items()}
    if len(set(indexes.values())) <= 1:
        return None
    listed = ", ".join(f"{name} {index}" for name, index in indexes.items())
    slowest = min(indexes, key=lambda name: indexes[name])
    objects = (ObjectId.entry(indexes[slowest] + 1), ObjectId.component(Component.REPLICATION, slowest))
    return Discrepancy(f"the applied indexes are {listed}", objects)


def _state_difference(machines: dict[str, Machine]) -> Discrepancy | None:
    """Return how the states or etcd's hashes of their keys differ, or None. ``machines`` is by location."""
    dumps = {location: dump(machine) for location, machine in machines.items()}
    if difference := find_difference(dumps):
        return difference
    rows = {}
    for location, machine in machines.items():
        key_hash = hash_history(machine.store, machine.store.revision)
        rows[location] = {"the hash of the keys": f"{key_hash:08x}"}
    hash_difference = describe_rows(rows)
    if not hash_difference:
        return None
    return Discrepancy(hash_difference, (ObjectId.component(Component.COMPACTION), _STORAGE))
