"""The file ``identity``: the facts about a node's place in a cluster that are not in its log."""

from __future__ import annotations

from enum import StrEnum

import msgspec

from .incarnation import NO_INCARNATION, Incarnation
from .members import MemberView


class Cause(StrEnum):
    """The diagnosis that excludes a member."""

    INCONSISTENT_DATA = "inconsistent data"
    MISSING_DATA = "missing data"
    REMOVED = "removed"
    SUPERSEDED = "superseded"


class Exclusion(msgspec.Struct, frozen=True):
    """Why a member must not start again (``net.membership.exclusion``)."""

    member_id: int
    cause: Cause
    message: str  # of the original error
    #: The peers' view: of all members if the data is missing, or of this member if it has moved.
    members: tuple[MemberView, ...] = ()
    is_no_repair: bool = False  # the cluster has recorded another reason for the removal

    @property
    def moved(self) -> MemberView | None:
        """The member at its new address, if this record excludes the data only at the old one."""
        return self.members[0] if self.cause == Cause.INCONSISTENT_DATA and self.members else None


class Stage(StrEnum):
    EMPTY = "empty"  # the node has sent no Raft message under this ID, so its log may be deleted
    LEARNER = "learner"
    EVICTED = "evicted"  # its log belongs to no member, and may be deleted


class Join(msgspec.Struct, frozen=True):
    """The member ID of a node with ``peers``, from its first start until it is a voter."""

    member_id: int
    stage: Stage
    owner: str = ""  # an empty node's name and URL, so that a copy of its directory draws another ID


class StoredIdentity(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The content of the file, in JSON. Without the file, all fields have their defaults."""

    token: str | None = None  # of the first start, if the member's ID is derived from it
    join: Join | None = None
    #: The incarnation to which the member was added. Its log first passes through that one's ancestors.
    joined: Incarnation = NO_INCARNATION
    exclusion: Exclusion | None = None
    rivals: tuple[str, ...] = ()  # see ``core.lifecycle.find_rivals``
    has_used_force_flag: bool = False  # until a start without the flag (``net.membership.force_flag``)
    is_restoring: bool = False  # an interrupted restore would otherwise look like a new, empty cluster

    def stage_of(self, member_id: int) -> Stage | None:
        """Return the stage of a member ID, or None if it is not joining."""
        return self.join.stage if self.join is not None and self.join.member_id == member_id else None
