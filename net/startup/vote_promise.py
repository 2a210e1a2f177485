"""Keep a member's promise not to vote (``core.raft.leader_lease``) across restarts with other flags.

Invariant: the file ``vote-promise`` holds a duration in milliseconds that is at least as long as every
promise that is still in force. A member raises it before its first response. It lowers it only after a longer
promise of an earlier process has run its course. A member that has never promised anything has no file.
"""

from __future__ import annotations

from functools import partial

from tercet.core import raft
from tercet.core.raft import leader_lease

from ..config.data_directory import DataDirectory
from ..config.side_files import VOTE_PROMISE
from ..replica.replica import Replica
from ..world import World


def raise_promise(directory: DataDirectory, config: raft.Config) -> None:
    """Store how long this process will promise a leader not to vote, if that exceeds the stored time.

    A later process must keep the promise, so its duration must be on disk before this one makes it.
    """
    promise_ms = leader_lease.promise_ms(config)
    if promise_ms > config.earlier_promise_ms:
        directory.write(VOTE_PROMISE, promise_ms)


async def lower_promise(world: World, directory: DataDirectory, replica: Replica) -> None:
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
        await world.disk.offload(partial(directory.write, VOTE_PROMISE, current_ms))
    except OSError as error:  # the longer duration is safe, and the next start tries again
        world.probe.log("warn", "failed to store the shorter promise not to vote", error=str(error))
