"""Write the entries of ``core.revision_raise`` at the start of a node."""

from __future__ import annotations

import dataclasses
import math
from contextlib import closing
from typing import Final

import msgspec

from tercet.core.errors import Rejected
from tercet.core.etcd.snapshot import Import
from tercet.core.incarnation import Incarnation
from tercet.core.incarnation_rule import claim_of
from tercet.core.revision_raise import (
    NEEDS_BUMP,
    TICKS,
    clock_problem,
    date_after,
    raise_entries,
    scale_for,
    target_at,
)

from ..config.member_config import MemberConfig
from ..replica.incarnation_guard import new_incarnation_id
from ..statemachine.rows.event_log import highest_number
from ..world import World
from .predecessors import find_predecessors
from .recovery import RecoveredState

_AHEAD_REMEDY: Final = (
    "a clock is or was wrong: correct it, and save a new snapshot, because earlier ones lack this revision"
)


async def append_raise(
    world: World, config: MemberConfig, cluster_id: int, recovered: RecoveredState
) -> RecoveredState:
    """Make the raise durable in the WAL of the only member, and return the state with the longer log.

    Raises:
        Rejected: The clock is before 2026, or far behind the restored snapshot. Nothing was written.
        StorageFailed: The disk failed. The next start completes the raise.
    """
    machine = recovered.committer.machine
    predecessors = find_predecessors(world, config.data_dir, cluster_id)
    saved_at = 0 if machine.incarnation.id else _snapshot_time(world, config.paths.imported_database)
    now = await _checked_time(world, saved_at)

    target = target_at(now, machine.revision, saved_at)
    source = config.data_dir
    for predecessor in predecessors:
        above_predecessor = target_at(now, predecessor.revision(machine.revision), 0)
        if above_predecessor > target:
            target = above_predecessor
            source = predecessor.data_dir
    world.probe.log("info", "raising the revision after a restore or a recovery", revision=target)
    scale = scale_for(now, target)
    is_ahead = target > scale.revision_at(now)
    if is_ahead:
        reason = f"the clock has {scale.revision_at(now)} ticks, but the data in {source} needs {target}"
        world.probe.log("warn", "the revision is ahead of the clock", reason=reason, hint=_AHEAD_REMEDY)

    event_floor = target_at(now, highest_number(machine.custom.groups), saved_at)
    # The revision also exceeds those of the predecessors. But microseconds would cost events two digits.
    if scale == TICKS:
        event_floor = max(event_floor, target)

    state = recovered.state
    incarnation = recovered.claim.incarnation
    proposal = None
    if not incarnation.id:
        dates = [incarnation.created_at]
        predecessor_dates = (predecessor.incarnation.created_at for predecessor in predecessors)
        dates += [date for date in predecessor_dates if date >= now]
        if is_ahead:  # a fast clock has dated the incarnation that has raised the revision
            dates.append(scale.time_of(target))
        created_at = date_after(max(dates), now)
        proposal = Incarnation(new_incarnation_id(world), origin=incarnation.origin, created_at=created_at)
    entries = raise_entries(state.log, state.config.node_id, proposal, target, event_floor)
    await recovered.storage.append(None, entries)
    state = msgspec.structs.replace(state, log=state.log.append(entries), persisted_index=entries[-1].index)
    return dataclasses.replace(recovered, state=state, claim=claim_of(state, machine.incarnation))


def check_bumped(world: World, config: MemberConfig) -> None:
    """Raise ``Rejected`` unless the restore of this data directory has skipped revisions."""
    path = config.paths.imported_database
    if world.disk.exists(path):
        with closing(world.disk.open(path, read_only=True)) as file:
            if Import(file.read_at, file.size()).is_bumped():
                return
    raise Rejected(f"{config.data_dir} was restored without --bump-revision, and {NEEDS_BUMP}")


def _snapshot_time(world: World, path: str) -> int:
    """Return the Unix time at which the imported database was saved; 0 if it has none, or was deleted."""
    if not world.disk.exists(path):
        return 0
    with closing(world.disk.open(path, read_only=True)) as file:
        return Import(file.read_at, file.size()).saved_at()


async def _checked_time(world: World, saved_at: int) -> float:
    """Return the Unix time, once it is after ``saved_at``. Raises ``Rejected`` if that would take long."""
    now = world.clock.wall()
    if now < saved_at and not clock_problem(now, saved_at):
        # A raise to the snapshot's time would give two restores within these seconds the same revision.
        seconds = math.ceil(saved_at - now)
        reason = f"this host's clock is {seconds} s behind the time at which the snapshot was saved"
        world.probe.log("warn", "waiting for the clock", reason=reason)
        await world.clock.sleep(seconds)
        now = max(world.clock.wall(), saved_at)  # the clock may have been set back meanwhile
    if now < TICKS.start:  # as on a host without a battery, until it has reached a time server
        raise Rejected(
            "this host's clock shows a time before 2026, so fencing tokens could repeat after this restore "
            "or recovery: correct the clock, and start the node again"
        )
    if problem := clock_problem(now, saved_at):
        raise Rejected(problem)
    return now
