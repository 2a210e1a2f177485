"""Wait for a free file descriptor instead of stopping the member.

A burst of connections can use up the descriptors of a process (EMFILE) or of its host (ENFILE). Unlike a
failed write, a failed ``open`` leaves no file in an unknown state, so it can be repeated. Meanwhile the
member behaves as if its disk had stalled (``net.replica.fitness``).
"""

from __future__ import annotations

import errno
from collections.abc import Callable
from typing import Final, TypeVar

from ..world import World

T = TypeVar("T")

_RETRY_SECONDS: Final = 0.1


async def offload_with_descriptors(world: World, job: Callable[[], T]) -> T:
    """Like ``Disk.offload``, but repeat ``job`` while it lacks a descriptor, or until cancelled.

    Use this for each job of a running member that opens a file or a directory, if an ``OSError`` would stop
    the member. The job must be safe to repeat after any ``open`` in it has failed.
    """
    while True:
        try:
            return await world.disk.offload(job)
        except OSError as error:
            if error.errno not in (errno.EMFILE, errno.ENFILE):
                raise
            hint = "close files or connections, or raise the limit (ulimit -n, LimitNOFILE=, fs.file-max)"
            world.probe.log("warn", "waiting for a free file descriptor", error=str(error), hint=hint)
        await world.clock.sleep(_RETRY_SECONDS)
