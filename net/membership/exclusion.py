"""Record that a member must not take part in its cluster again. ``core.start`` enforces that.

A member learns four such facts only from its peers: its data is inconsistent with theirs, it has started
before although its data directory is empty, it was removed, or it was superseded. If it only exited, its next
start might reach no peer that knows, for example when all hosts boot together. It would then vote, and could
elect a leader that lacks acknowledged entries. So the member stores the diagnosis in its identity file.

The copy of a running member (``core.lifecycle.is_copy``) counts as inconsistent data, because it lacks that
member's later votes and entries. So does the data at the old address of a moved member
(``core.lifecycle.find_move``). That may still be the only copy, so its node waits instead of exiting, and the
record ends when the data runs at the new address, or the update is undone.

A record applies to one member ID. It ends when the member is replaced, which gives it a new ID, or when an
operator makes it the only member (``net.membership.survivors``).

Diagnoses that need no peer, such as a bad checksum, are not recorded, because every start repeats them.
"""

from __future__ import annotations

from tercet.core.errors import InconsistentData, Rejected
from tercet.core.members import MemberView
from tercet.core.start import REMOVED, SUPERSEDED
from tercet.core.stored_identity import Cause, Exclusion

from ..common.safeguards import Safeguard
from ..config.data_directory import DataDirectory
from ..config.member_config import MemberConfig
from ..world import World
from .bootstrap import AlreadyStarted


class MemberRemoved(Rejected):
    """The member has learned that it was removed, or its cluster was recovered without it."""


def record_exclusion(world: World, data_dir: str, exclusion: Exclusion) -> None:
    """Store a diagnosis durably. This blocks. A disk error is logged, so that it hides no other error."""
    try:
        DataDirectory(world, data_dir).update_identity(exclusion=exclusion)
    except OSError as error:
        message = "failed to record that this member must not start again; disable its automatic restart"
        world.probe.log("error", message, data_dir=data_dir, error=str(error))


def record_move(world: World, data_dir: str, moved: MemberView) -> None:
    """Store a result of ``core.lifecycle.find_move``, as ``record_exclusion`` does."""
    message = f"its member has moved to {', '.join(moved.peer_urls)}"
    record_exclusion(world, data_dir, Exclusion(moved.id, Cause.INCONSISTENT_DATA, message, (moved,)))


def stored_move(world: World, config: MemberConfig, member_id: int) -> Exclusion | None:
    """Return what ``record_move`` has stored, if it applies to this start. Raises as a read does."""
    if not config.peers or not Safeguard.STORED_DIAGNOSIS.is_enabled(world.environment):
        return None
    exclusion = config.directory(world).identity().exclusion
    return exclusion if exclusion and exclusion.moved and exclusion.member_id == member_id else None


def error_of(exclusion: Exclusion, config: MemberConfig) -> Exception:
    """Return the error that repeats a diagnosis, with the advice for this member."""
    match exclusion.cause:
        case Cause.INCONSISTENT_DATA:
            return InconsistentData(f"{exclusion.message}; an earlier start has recorded this")
        case Cause.MISSING_DATA:
            return AlreadyStarted(exclusion.member_id, exclusion.members)
        case Cause.REMOVED:
            return removed_error(config)
        case Cause.SUPERSEDED:
            return superseded_error(config)


def removed_error(config: MemberConfig) -> MemberRemoved:
    step = "restart" if config.peers else "add a new member"
    return MemberRemoved(f"{REMOVED}. To use this host again, move {config.data_dir} aside and {step}")


def superseded_error(config: MemberConfig) -> MemberRemoved:
    return MemberRemoved(
        f"{config.name} was removed from the cluster: {SUPERSEDED}. Its data may have acknowledged writes "
        f"that the successor lacks. To join as a new member, move {config.data_dir} aside. To keep this "
        "incarnation instead, stop the successor on all of its nodes, move their data aside, which gives up "
        f"its acknowledged writes, and start this member once with {Safeguard.STORED_SUCCESSOR.override}"
    )
