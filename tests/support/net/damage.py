"""Damage the data of the nodes of a ``Deployment``."""

from __future__ import annotations

from tercet.sim.faults.wal_corruption import _record_offsets
from tercet.sim.world.backend_inode import BackendInode
from tercet.sim.world.disk import SimDisk
from tercet.sim.world.inode import Inode

from tests.support.net.deployment import Deployment, Node

MEMBER_DIR = "/data/state/member"
KEPT_COPY = f"{MEMBER_DIR}.damaged"
#: "row" is in the backend. An "old record" is usually applied, so that a start can skip it.
PARTS = ("row", "old record", "last record")


def disk_of(site: Deployment, node: Node) -> SimDisk:
    return site.world._sim.host(node.host).disk


def backend_of(site: Deployment, node: Node, directory: str = MEMBER_DIR) -> Inode | None:
    return disk_of(site, node).file(f"{directory}/backend")


def can_damage(site: Deployment, node: Node) -> bool:
    """Return whether a node has run on its present files. A copied backend is a plain file until then."""
    return node.member is not None and isinstance(backend_of(site, node), BackendInode)


def damage(site: Deployment, node: Node, part: str) -> None:
    """Damage one of ``PARTS``, and allow the member's removal. For a record, the node must be stopped."""
    disk = disk_of(site, node)
    disk.foreign_changes += 1
    site.world._cluster.removable.setdefault(node.member.member_id, site.world.now)
    if part == "row":
        disk.damaged_backends.add(backend_of(site, node))
        return
    name = max(name for name in disk.names_in(f"{MEMBER_DIR}/wal") if name.endswith(".wal"))
    segment = disk.file(f"{MEMBER_DIR}/wal/{name}")
    offsets = _record_offsets(segment)[:-1] or [0]  # without a record, damage the segment's header
    offset = offsets[-1] if part == "last record" else offsets[len(offsets) // 2]
    segment.flip(8 * (offset + 18))  # in the payload
