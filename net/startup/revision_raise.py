"""Write the entries of ``core.revision_raise`` at the start of a node."""

from __future__ import annotations

import dataclasses

import msgspec

from tercet.core.apply_version import RAISED_REVISION
from tercet.core.errors import Rejected
from tercet.core.incarnation import Incarnation
from tercet.core.incarnation_rule import claim_of
from tercet.core.revision_raise import TICKS, clock_problem, raise_entries, scale_for, target_at

from ..replica.incarnation_guard import new_incarnation_id
from ..world import World
from .recovery import RecoveredState

_NOT_RAISING = "not raising the revision"
_REMEDY = "fencing tokens may repeat: stop the old holders of locks, and reset the tokens that others store"


async def append_raise(world: World, recovered: RecoveredState, max_apply_version: int) -> RecoveredState:
    """Make the raise durable in the WAL of the only member, and return the state with the longer log.

    Args:
        max_apply_version: If the raise needs a newer one, this only logs a warning. 0: no limit.

    Raises:
        Rejected: The clock is before 2026, or behind the time of the restored snapshot. Nothing was written.
        StorageFailed: The disk failed. The next start completes the raise.
    """
    machine = recovered.committer.machine
    if max_apply_version and max(max_apply_version, machine.apply_version.active) < RAISED_REVISION:
        reason = f"it needs apply version {RAISED_REVISION}, but --max-apply-version is {max_apply_version}"
        world.probe.log("warn", _NOT_RAISING, reason=reason, hint=_REMEDY)
        return recovered
    now = world.clock.wall()
    if now < TICKS.start:  # as on a host without a battery, until it has reached a time server
        raise Rejected(
            "this host's clock shows a time before 2026, so fencing tokens could repeat after this restore "
            "or recovery: correct the clock, and start the node again"
        )
    saved_at = 0.0 if machine.incarnation.id else machine.incarnation.created_at
    if problem := clock_problem(now, saved_at):
        raise Rejected(problem)
    target = target_at(now, machine.revision, saved_at)
    scale = scale_for(now, machine.revision)
    if target > machine.revision:
        world.probe.log("info", "raising the revision after a restore or a recovery", revision=target)
    if scale.revision_at(now) <= machine.revision:
        reason = f"the clock has {scale.revision_at(now)} ticks, but the data has revision {machine.revision}"
        message = "the revision is ahead of the clock" if target > machine.revision else _NOT_RAISING
        world.probe.log("warn", message, reason=reason, hint=_REMEDY)

    state = recovered.state
    incarnation = recovered.claim.incarnation
    proposal = None
    if not incarnation.id:
        # Clients follow only a later incarnation. If the previous one has started with a fast clock, the
        # revision is ahead by as much.
        created_at = max(now, scale.time_of(max(target, machine.revision + 1)))
        proposal = Incarnation(new_incarnation_id(world), origin=incarnation.origin, created_at=created_at)
    entries = raise_entries(state.log, state.config.node_id, proposal, target)
    await recovered.storage.append(None, entries)
    state = msgspec.structs.replace(state, log=state.log.append(entries), persisted_index=entries[-1].index)
    return dataclasses.replace(recovered, state=state, claim=claim_of(state, machine.incarnation))
