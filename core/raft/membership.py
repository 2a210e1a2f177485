"""Pure functions that compute the next configuration from a membership change.

If at most one voter changes, every old quorum intersects every new one, so the change can take effect in one
step (a simple change). A larger change uses joint consensus: decisions need a majority of the old voters and
a majority of the new ones, until a second entry leaves the joint configuration. A demoted voter remains an
old voter until then (``learners_next``).

``proposals`` decides when a change may be proposed, and ``confchange`` when it takes effect.

Source: Ongaro and Ousterhout 2014, section 6; thesis 4.1 (single-server changes), 4.2.1 (learners) and 4.3
(joint consensus).
"""

from __future__ import annotations

import msgspec

from .quorum import Configuration, configuration_of
from .types import Change, ChangeKind, ConfChange, SnapshotMeta, TransitionKind, decode_conf_change


class ImpossibleChange(ValueError):
    """The change is invalid in this configuration. ``rule`` is a key of ``rejections.RULES``."""

    def __init__(self, rule: str, detail: str) -> None:
        super().__init__(f"{rule}: {detail}")
        self.rule = rule
        self.detail = detail


def decode_change(data: bytes) -> ConfChange:
    """Decode the change in an entry's ``data``. Raises ``ImpossibleChange`` if it is malformed."""
    try:
        return decode_conf_change(data)
    except msgspec.MsgspecError as error:
        raise ImpossibleChange("conf/malformed", str(error)) from error


def apply_change(configuration: Configuration, change: ConfChange) -> Configuration:
    """Return the configuration after ``change``.

    Raises:
        ImpossibleChange: The change is invalid in this configuration.
    """
    if not change.changes:
        return leave_joint(configuration)
    if change.transition == TransitionKind.AUTO:
        simple = apply_simple_change(configuration, change.changes)
        # No decision can precede the first configuration, so it is created in one step.
        if not configuration.voters or voters_changed(configuration, simple) <= 1:
            return simple
    # The leader leaves the joint configuration automatically, unless the transition is EXPLICIT.
    return enter_joint(configuration, change.changes, auto_leave=change.transition != TransitionKind.EXPLICIT)


def voters_changed(before: Configuration, after: Configuration) -> int:
    """Return the number of voters added or removed."""
    return len(frozenset(before.voters) ^ frozenset(after.voters))


def apply_simple_change(configuration: Configuration, changes: tuple[Change, ...]) -> Configuration:
    """Apply all ``changes`` in one step. This is safe only if at most one voter changes (thesis 4.1).

    Raises:
        ImpossibleChange: The configuration is joint, or no voter would remain.
    """
    if configuration.outgoing:
        raise ImpossibleChange("conf/joint", f"old voters {configuration.outgoing}")
    return _apply_changes(configuration.voters, (), configuration.learners, changes, auto_leave=False)


def enter_joint(
    configuration: Configuration, changes: tuple[Change, ...], *, auto_leave: bool
) -> Configuration:
    """Return the joint configuration with ``changes`` applied to the incoming voters (section 6).

    Raises:
        ImpossibleChange: The configuration is already joint, has no voters, or no voter would remain.
    """
    if configuration.outgoing:
        raise ImpossibleChange("conf/joint", f"old voters {configuration.outgoing}")
    if not configuration.voters:
        raise ImpossibleChange("conf/no-voters", "before the change")
    voters = configuration.voters
    return _apply_changes(voters, voters, configuration.learners, changes, auto_leave=auto_leave)


def leave_joint(configuration: Configuration) -> Configuration:
    """Leave the joint configuration: drop the old voters and make demoted ones learners (section 6).

    Raises:
        ImpossibleChange: The configuration is not joint.
    """
    if not configuration.outgoing:
        raise ImpossibleChange("conf/not-joint", f"voters {configuration.voters}")
    learners = configuration.learners + configuration.learners_next
    return configuration_of(configuration.voters, (), learners)


def _apply_changes(
    voters: tuple[int, ...],
    outgoing: tuple[int, ...],
    learners: tuple[int, ...],
    changes: tuple[Change, ...],
    *,
    auto_leave: bool,
) -> Configuration:
    """Apply ``changes`` in order to the incoming voters and the learners."""
    voting = dict.fromkeys(voters)
    learning = dict.fromkeys(learners)
    learning_next: dict[int, None] = {}
    for change in changes:
        node_id = change.node_id
        if node_id <= 0:
            raise ImpossibleChange("conf/bad-id", f"member {node_id}")
        for group in (voting, learning, learning_next):
            group.pop(node_id, None)
        if change.kind == ChangeKind.ADD_VOTER:
            voting[node_id] = None
        elif change.kind == ChangeKind.ADD_LEARNER:
            # A member cannot be both voter and learner, so an old voter is demoted only on leaving the joint
            # configuration.
            group = learning_next if node_id in outgoing else learning
            group[node_id] = None
    if not voting:
        raise ImpossibleChange("conf/no-voters", "after the change")
    return configuration_of(voting, outgoing, learning, learning_next, auto_leave=auto_leave)


def meta_of(configuration: Configuration, index: int, term: int) -> SnapshotMeta:
    """Return the snapshot metadata for ``configuration`` at ``index`` and ``term``."""
    return SnapshotMeta(
        index,
        term,
        configuration.voters,
        configuration.outgoing,
        configuration.learners,
        configuration.learners_next,
        configuration.auto_leave,
    )


def configuration_in(meta: SnapshotMeta) -> Configuration:
    """Return a snapshot's configuration. Raises ``ValueError`` if it is invalid."""
    return configuration_of(
        meta.voters, meta.outgoing, meta.learners, meta.learners_next, auto_leave=meta.auto_leave
    )
