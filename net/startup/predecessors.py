"""Find out how far earlier incarnations have counted, from the data directories that were moved aside.

The guides rename the old data directory, so it is beside the restored one. It often is damaged, and a damaged
backend can crash LMDB. So this module reads only small files, and it changes nothing.
"""

from __future__ import annotations

import posixpath
from contextlib import suppress
from typing import NamedTuple

from tercet.core.errors import Corruption, TercetError
from tercet.core.incarnation import NO_INCARNATION, Incarnation
from tercet.core.revision_raise import scale_for

from ..config.data_directory import DataDirectory
from ..config.side_files import REVISION_SAMPLES, VOTER
from ..world import World


class Predecessor(NamedTuple):
    """What a data directory records of its incarnation."""

    data_dir: str
    incarnation: Incarnation  # ``NO_INCARNATION`` without ``peers``
    sampled_revision: int  # the latest that the compactor has stored, or 0

    def revision(self, restored_revision: int) -> int:
        """Estimate its revision, without the changes since the last record.

        Args:
            restored_revision: That of the node's own data. It may show that the cluster counts microseconds.
        """
        if not (self.incarnation.origin or self.incarnation.ancestors):
            return self.sampled_revision
        # It has raised its revision to its date, perhaps without storing a sample.
        date = self.incarnation.created_at
        scale = scale_for(date, max(self.sampled_revision, restored_revision))
        return max(self.sampled_revision, scale.revision_at(date))


def find_predecessors(world: World, data_dir: str, cluster_id: int) -> list[Predecessor]:
    """Return the readable data directories of this cluster that have the same parent as ``data_dir``.

    If that is a symbolic link, either the link or its target may have been moved aside.
    """
    disk = world.disk
    parents = {
        posixpath.dirname(disk.real_path(data_dir)),
        disk.real_path(posixpath.dirname(posixpath.normpath(data_dir)) or "."),
    }
    paths: list[str] = []
    for parent in sorted(parents):
        with suppress(OSError):
            paths += [posixpath.join(parent, name) for name in disk.list(parent)]
    predecessors = []
    for path in paths:
        with suppress(OSError, TercetError):
            if predecessor := _read(DataDirectory(world, path), cluster_id):
                predecessors.append(predecessor)
    return predecessors


def _read(directory: DataDirectory, cluster_id: int) -> Predecessor | None:
    voter = directory.read(VOTER)
    owner = voter or directory.log_identity()
    if owner is None or owner.cluster_id != cluster_id:
        return None
    try:
        samples = directory.read(REVISION_SAMPLES)
    except (OSError, Corruption):
        samples = ()
    incarnation = NO_INCARNATION if voter is None else voter.incarnation
    return Predecessor(directory.data_dir, incarnation, max((revision for _, revision in samples), default=0))
