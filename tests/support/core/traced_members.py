"""``traced_cluster`` extended with membership changes, snapshots and a state machine.

As in a real cluster, each initial member's first entry holds the configuration, and later members start with
an empty one. Applying takes 1 ms, sending a snapshot 60 ms, and installing it 45 ms.
"""

from __future__ import annotations

from tercet.core.raft import (
    Applied,
    Change,
    ChangeKind,
    ConfChange,
    Config,
    Effects,
    Entry,
    EntryKind,
    Event,
    HardState,
    Message,
    ProposeConfChange,
    ReadIndex,
    Receive,
    SnapshotInstalled,
    SnapshotReady,
    SnapshotRequest,
    SnapshotSent,
    TransferLeader,
    encode_conf_change,
    snapshot_meta,
)

from .traced_cluster import TracedCluster

__all__ = ["MemberCluster", "member_history"]


class MemberCluster(TracedCluster):
    """A cluster with ``founders`` initial members and ``joiners`` nodes that ``join`` later."""

    def __init__(self, founders: int = 3, joiners: int = 2, seed: int = 1) -> None:
        self.founders = tuple(range(1, founders + 1))
        self._created: set[int] = set()
        super().__init__(founders + joiners, seed)

    def start(self, node: int) -> None:
        founder = node in self.founders
        if node not in self._created:
            self._created.add(node)
            if not founder:
                return
            change = ConfChange(tuple(Change(ChangeKind.ADD_VOTER, each) for each in self.founders))
            first = Entry(1, 1, encode_conf_change(change), EntryKind.CONF_CHANGE)
            self.disks[node].persist(HardState(1, 0, 1), (first,))
        config = Config(node_id=node, voters=self.founders if founder else (), seed=self.seed)
        disk = self.disks[node]
        self._restart(config, 0 if disk.snapshot else min(1, len(disk.entries)))

    def join(self, node: int) -> None:
        """Start a node with an empty configuration."""
        self.note("client", f"{self.names[node]} is started with an empty disk", node)
        self.start(node)

    def change(self, node: int, *changes: tuple[ChangeKind, int]) -> None:
        """Propose a configuration change on ``node``."""
        self.feed(node, ProposeConfChange(ConfChange(tuple(Change(*each) for each in changes))))

    def read(self, node: int, context: int) -> None:
        self.feed(node, ReadIndex(context))

    def transfer(self, node: int, target: int) -> None:
        self.feed(node, TransferLeader(target))

    def compact(self, node: int, keep: int = 0) -> None:
        """Take a snapshot at the applied index and compact the log, retaining ``keep`` entries."""
        meta = snapshot_meta(self.states[node])
        self.feed(node, SnapshotReady(meta, meta.index - keep))
        self.disks[node].save(meta, self.states[node].log.base_index)

    def feed(self, node: int, event: Event) -> Effects:
        if isinstance(event, SnapshotInstalled) and node in self.states:
            installing = self.states[node].installing
            assert installing is not None
            self.disks[node].persist(install=installing.meta)
        effects = super().feed(node, event)
        if effects.committed:
            self._at(1, node, Applied(effects.committed[-1].index))
        if effects.install is not None:
            self._at(45, node, SnapshotInstalled(effects.install.index))
        return effects

    def _send(self, message: Message, wait: int) -> None:
        if not isinstance(message, SnapshotRequest):
            super()._send(message, wait)
            return
        ok = message.sender not in self.cut and message.to not in self.cut
        if ok:
            self._at(60, message.to, Receive(message))
        self._at(62, message.sender, SnapshotSent(message.to, ok))


def member_history() -> MemberCluster:
    """Run a scenario with membership changes.

    A learner joins a 3-member cluster from a snapshot, is promoted, becomes leader by a transfer, and
    replaces an old member. Another member then stops receiving messages but does not disrupt the leader.
    """
    add, learn, remove = ChangeKind.ADD_VOTER, ChangeKind.ADD_LEARNER, ChangeKind.REMOVE
    cluster = MemberCluster()
    cluster.run(2400)
    first = cluster.leader
    for number in range(1, 5):
        cluster.propose(first, b"x=%d" % number)
        cluster.run(40)
    cluster.run(150)
    cluster.compact(first)
    cluster.join(4)
    cluster.change(first, (learn, 4))
    cluster.change(first, (learn, 5))
    cluster.run(500)
    cluster.propose(first, b"y=1")
    cluster.run(60)
    cluster.change(first, (add, 4))
    cluster.run(150)
    cluster.transfer(first, 4)
    cluster.run(400)
    old = next(node for node in cluster.founders if node != first)
    cluster.compact(4, keep=2)
    cluster.join(5)
    cluster.change(4, (add, 5), (remove, old))
    cluster.run(600)
    cluster.propose(4, b"y=2")
    cluster.run(300)
    cluster.deafen(3)
    cluster.run(2600)
    cluster.read(3, 7)
    cluster.heal()
    cluster.run(400)
    return cluster
