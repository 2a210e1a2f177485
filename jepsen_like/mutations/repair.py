"""Planted bugs in the response to damaged storage."""

from __future__ import annotations

from contextlib import AbstractContextManager

from tercet.core import repair
from tercet.core.errors import Damaged
from tercet.core.lifecycle import NodeReport, Removed, Reports, RequestChange, Stop, Wait
from tercet.core.wal import Recovery
from tercet.net.storage.scrub import Scrub

from .mutation import Mutation, replaced

_decide_damaged = repair.decide_damaged


def _omit_record(self: Recovery, damage: Damaged) -> None:
    self.damage = damage


def _skip_keeps_earlier_records() -> AbstractContextManager[None]:
    return replaced(Recovery, "_skip", _omit_record)


def _move_beside_leader(
    own: NodeReport, reports: Reports, *, has_requested: bool
) -> RequestChange | Removed | Wait | Stop:
    decision = _decide_damaged(own, reports, has_requested=has_requested)
    return Removed() if isinstance(decision, RequestChange) else decision


def _repair_moves_first() -> AbstractContextManager[None]:
    return replaced(repair, "decide_damaged", _move_beside_leader)


def _repair_trusts_commit() -> AbstractContextManager[None]:
    return replaced(repair, "has_quorum_without", lambda *_: True)


def _repair_trusts_leader() -> AbstractContextManager[None]:
    return replaced(Scrub, "has_passed_for", lambda *_: True)


MUTATIONS = (
    Mutation(
        "skip-keeps-earlier-records",
        "Tercet",
        "Recovery omits only a damaged WAL record, and keeps the entries and the vote that it has replaced.",
        "damage in one of the last records of a WAL",
        _skip_keeps_earlier_records,
        world="simulated",
        stays_hypothetical="A flipped bit rarely hits the last records, which the restart checker aims at.",
    ),
    Mutation(
        "repair-moves-first",
        "Tercet",
        "A damaged node moves its data aside as soon as the others have a leader, before its removal.",
        "members with peers, and damage that a start cannot skip",
        _repair_moves_first,
        world="simulated",
    ),
    Mutation(
        "repair-trusts-commit",
        "Tercet",
        "The leader removes a damaged member after a commit, which that member may have completed.",
        "members with peers, and damage in a running one while another is down",
        _repair_trusts_commit,
        world="simulated",
    ),
    Mutation(
        "repair-trusts-leader",
        "Tercet",
        "The leader removes a damaged member without verifying its own data.",
        "members with peers, and a faulty check that a follower runs before the leader",
        _repair_trusts_leader,
        world="simulated",
    ),
)
