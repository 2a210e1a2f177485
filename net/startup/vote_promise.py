"""Keep a member's promise not to vote (``core.raft.leader_lease``) across restarts with other flags.

Invariant: the file ``member/vote-promise`` holds a duration in milliseconds that is at least as long as every
promise that is still in force. A member raises it before its first response. It lowers it only after a longer
promise of an earlier process has run its course. A member that has never promised anything has no file.
"""

from __future__ import annotations

import posixpath
from functools import partial

from tercet.core.errors import Corruption
from tercet.core.raft import leader_lease

from ..replica.replica import Replica
from ..world import World


def read_promise(world: World, data_dir: str) -> int:
    """Return the milliseconds for which earlier processes may have promised not to vote; 0 if none did.

    Raises:
        Corruption: The file does not hold a number.
    """
    path = _path(data_dir)
    if not world.disk.exists(path):
        return 0
    text = world.disk.read(path)
    if not text.strip().isdigit():
        raise Corruption(
            f"{path} should hold a number: write the longest --election-timeout that this member has had"
        )
    return int(text)


def write_promise(world: World, data_dir: str, milliseconds: int) -> None:
    """Durably replace the stored duration. This blocks. After an ``OSError``, either value is stored."""
    world.disk.write_atomic(_path(data_dir), b"%d\n" % milliseconds)


async def lower_promise(world: World, data_dir: str, replica: Replica) -> None:
    """Wait until a longer promise of an earlier process has expired, and then store the current one.

    Otherwise every later start would wait for the longest election timeout that the member has ever had.
    """
    config = replica.state.config
    current_ms = leader_lease.promise_ms(config)
    if config.earlier_promise_ms <= current_ms:
        return
    world.probe.log(
        "info",
        "not voting until the promise of the previous start has expired",
        promise=f"{config.earlier_promise_ms}ms",
    )
    while replica.state.lease_guard > leader_lease.promise_ticks(config):
        await world.clock.sleep(config.tick_ms / 1000)
    try:
        await world.disk.offload(partial(write_promise, world, data_dir, current_ms))
    except OSError as error:  # the longer duration is safe, and the next start tries again
        world.probe.log("warn", "failed to store the shorter promise not to vote", error=str(error))


def _path(data_dir: str) -> str:
    return posixpath.join(data_dir, "member", "vote-promise")
