"""What a member does at its start, given its data directory and its flags, and what it stores at its exit.

Read from ``decide_start`` down: the first rule that applies decides. ``DataDirectory.inspect`` supplies
its input, and ``net.membership.starting`` executes the decision. Before that, ``inspect`` itself rejects a
directory of another format, or with a damaged ``identity`` (``net.config.side_files``).

Invariants:

- Excluded data never votes.
- A member never founds a cluster, joins one or restarts while it has unused data, such as a restore.
- A refusal changes no data.
- A *request* to found a cluster (``DataPaths.request``) counts once. A node that cannot use it deletes it.
"""

from __future__ import annotations

from typing import Final, TypeAlias

from msgspec import Struct

from .data_paths import DataPaths
from .lifecycle import has_address
from .repair import StoredVoter
from .stored_identity import Cause, Exclusion, Stage, StoredIdentity
from .wal import Identity

#: etcd's message, which scripts search the log for.
REMOVED: Final = "the member has been permanently removed from the cluster"
SUPERSEDED: Final = "the cluster was recovered or restored without it"
HAS_SEEN_CLUSTER: Final = "has seen a cluster at these addresses. To start afresh, stop all nodes first"
_RESTORE: Final = "restore it into a new directory, with 'tercetutl snapshot restore --skip-hash-check'"


# The inputs.


class EtcdFiles(Struct, frozen=True, kw_only=True):
    """The WAL files of a database in etcd's format. A restore also writes that format."""

    has_log: bool = False  # etcd's segments are in the WAL directory
    has_imported_log: bool = False  # some are in ``imported_wal``


class Stored(Struct, frozen=True, kw_only=True):
    """What a data directory holds. The defaults describe an empty one."""

    paths: DataPaths
    identity: StoredIdentity = StoredIdentity()
    voter: StoredVoter | None = None
    has_backend: bool = False
    has_log: bool = False  # Tercet's segments are in the WAL directory
    log: Identity | None = None  # the IDs in them; None if there are none, or their header is damaged
    has_other_log: bool = False  # ``default_wal`` has segments, but the member's --wal-dir is elsewhere
    has_staged_backend: bool = False  # an import is incomplete
    etcd: EtcdFiles | None = None  # None: there is no database in etcd's format
    has_only_placeholder: bool = False
    has_kept_copy: bool = False
    has_request: bool = False
    damage: str = ""  # that this process has found in the WAL or the backend


class Settings(Struct, frozen=True, kw_only=True):
    """The settings that affect a start. The defaults are those of a member with etcd's flags."""

    url: str  # the advertised peer URL
    has_peers: bool = False
    is_new: bool = True  # --initial-cluster-state
    token: str = ""  # --initial-cluster-token; "": the default
    has_force_flag: bool = False  # --force-new-cluster, until this process has used or ignored it
    has_seen_cluster: bool = False  # this process has been a member before
    needs_request: bool = False  # to found a cluster; see ``net.config.access``
    # False if the safeguard of that name is disabled (``net.common.safeguards``).
    incomplete_restore: bool = True
    cluster_token: bool = True
    stored_diagnosis: bool = True
    stored_successor: bool = True
    seen_cluster: bool = True
    force_once: bool = True


# The decisions that end the start with an error.


class Refuse(Struct, frozen=True):
    """Stop with this reason, which names the next step."""

    reason: str
    needs_recovery: bool = False  # the next steps are those for corrupt data


class RepeatDiagnosis(Struct, frozen=True):
    """Stop with the error that an earlier start has stored (``net.membership.exclusion``)."""

    exclusion: Exclusion


class ReportDamage(Struct, frozen=True):
    """Stop with ``Stored.damage``."""


# The decisions after which the directory is inspected again.


class DiscardRequest(Struct, frozen=True):
    """Delete the request, which would otherwise found an empty cluster after a loss of the data."""


class ImportEtcd(Struct, frozen=True):
    """Convert etcd's data or a restore (``net.startup.migrate``)."""


class FinishImport(Struct, frozen=True):
    """Rename the staged backend, which is the last step of an import."""


class Repair(Struct, frozen=True):
    """Have this member removed, and move its data aside, unless ``core.repair`` finds an obstacle."""

    voter: StoredVoter | None
    is_removed: bool


class ForceRecovery(Struct, frozen=True):
    """Make this member the only one, unless its peers object (``net.membership.force_flag``)."""


class IgnoreForceFlag(Struct, frozen=True):
    """Log that --force-new-cluster has no effect, and record that it was set."""

    is_new: bool  # False: it was set at the previous start too, or the data was restored


# The decisions after which the member runs.


class FindPlace(Struct, frozen=True):
    """Found a cluster with the other ``peers``, or join theirs (``core.lifecycle.decide_empty``)."""

    objection: str  # why this node does not found; "" if it may
    needs_request: bool = False  # it founds only after it has deleted a request, for which it waits


class Bootstrap(Struct, frozen=True):
    """Found a cluster or join one, as etcd's flags say (``net.membership.bootstrap``).

    The member's ID is known only then. ``find_exclusion`` must pass before the member uses it.
    """


class Restart(Struct, frozen=True):
    """Run on the stored data. With ``peers``, first confirm the address (``lifecycle.decide_restart``)."""

    identity: Identity


Start: TypeAlias = (
    Refuse | RepeatDiagnosis | ReportDamage | ImportEtcd | FinishImport | Repair | ForceRecovery
    | IgnoreForceFlag | DiscardRequest | FindPlace | Bootstrap | Restart
)  # fmt: skip


def decide_start(stored: Stored, settings: Settings) -> Start:
    """Decide the next step of a start."""
    decision = _decide_on_data(stored, settings)
    if not (stored.has_request and settings.has_peers):
        return decision
    match decision:
        case FindPlace(objection="") | IgnoreForceFlag(is_new=True):
            return decision
    return DiscardRequest()


def _decide_on_data(stored: Stored, settings: Settings) -> Start:
    # 1. An incomplete restore is refused, and damaged data is repaired or reported.
    if settings.incomplete_restore and (refusal := _refuse_incomplete_restore(stored)):
        return refusal
    if stored.damage:
        return _find_repair(stored, settings) or ReportDamage()

    # 2. A restore or etcd's data is imported, or else refused.
    if stored.etcd is not None:
        return _decide_import(stored, stored.etcd)
    if stored.has_staged_backend and not stored.has_backend:
        return FinishImport()

    # 3. The backend and the WAL must belong together.
    if refusal := _refuse_unmatched_log(stored, settings):
        return refusal

    # 4. Without a log of its own, the member is new. That of an unfinished join may be deleted.
    log = stored.log
    if log is not None and settings.has_peers:
        if stored.identity.stage_of(log.member_id) in (Stage.EMPTY, Stage.EVICTED):
            log = None
    if log is None:
        return _decide_new(stored, settings)

    # 5. The log decides who the member is, and the flags for a new cluster have no effect.
    if refusal := _refuse_other_token(stored, settings):
        return refusal
    if exclusion := find_exclusion(stored, settings, log.member_id):
        return _find_repair(stored, settings) or RepeatDiagnosis(exclusion)
    if settings.has_force_flag:
        was_used = stored.identity.has_used_force_flag and settings.force_once
        return IgnoreForceFlag(is_new=False) if was_used else ForceRecovery()
    return Restart(log)


def _refuse_incomplete_restore(stored: Stored) -> Refuse | None:
    data_dir = stored.paths.data_dir
    if stored.has_only_placeholder:
        return Refuse(
            f"{data_dir} has only a copy of the placeholder member/snap/db, which holds no data: move it "
            "aside and restore a snapshot or member/backend"
        )
    if stored.identity.is_restoring:
        return Refuse(f"the snapshot restore into {data_dir} is incomplete: move it aside and restore again")
    return None


def _decide_import(stored: Stored, etcd: EtcdFiles) -> ImportEtcd | Refuse:
    """Decide what happens to a database in etcd's format. It is never ignored."""
    paths = stored.paths
    database = paths.etcd_database
    if stored.has_backend:
        if etcd.has_log:
            return Refuse(
                f"{paths.wal} has etcd's WAL, but {paths.backend} is Tercet's database. After a rollback to "
                f"etcd, move {paths.backend} aside to import etcd's data again. Otherwise correct --wal-dir"
            )
        return Refuse(
            f"{database} is a database that this member does not use, because it already has data. To keep "
            f"that data, move the file out of {paths.data_dir}. To use the file instead, {_RESTORE}"
        )
    # An import moves etcd's WAL, and writes Tercet's, only while its backend is staged.
    if stored.has_staged_backend and (etcd.has_log or etcd.has_imported_log or stored.has_other_log):
        return ImportEtcd()
    if stored.has_log or (etcd.has_log and stored.has_other_log):
        # An operator restores after a mistaken deletion, and the old WAL would repeat that deletion.
        return Refuse(
            f"{database} was restored or is etcd's, but the WAL in {paths.wal} belongs to earlier data. To "
            f"use the database, move the files of {paths.wal} aside, or pass the --wal-dir of the restore"
            + (f". If that WAL does belong to it, move {paths.default_wal} aside" if etcd.has_log else "")
        )
    if etcd.has_log or stored.has_other_log:  # in the second case, the restore had no --wal-dir
        return ImportEtcd()
    return Refuse(
        f"{database} is a database, but {paths.wal} has no WAL for it. Pass the --wal-dir of its restore or "
        f"of etcd. If there is none, {_RESTORE}"
    )


def _refuse_unmatched_log(stored: Stored, settings: Settings) -> Refuse | None:
    """Refuse a WAL directory that is mistyped, unmounted, or left over from other data."""
    paths = stored.paths
    if stored.has_other_log:
        return Refuse(
            f"{paths.default_wal} has a WAL that --wal-dir={paths.wal} would hide. To use it, omit that "
            f"flag, or replace the files in {paths.wal} with its own. Only if it is obsolete, move it aside"
        )
    if stored.has_backend and not stored.has_log:
        reason = f"{paths.member} has a database, but {paths.wal} has no WAL. Correct --wal-dir"
        if not settings.has_peers:
            return Refuse(f"{reason}, unless the WAL is lost", needs_recovery=True)
        return Refuse(
            f"{reason} or, if the WAL is lost, move {paths.member} aside to replace this member. If no other "
            "member has data, restore a snapshot there before the next start, which could otherwise found an "
            "empty cluster"
        )
    return None


def _decide_new(stored: Stored, settings: Settings) -> Refuse | IgnoreForceFlag | FindPlace | Bootstrap:
    """Decide how a member without a log gets its place in a cluster."""
    paths = stored.paths
    # If all members had moved their data aside, they would found an empty cluster.
    has_kept_copy = stored.has_kept_copy and settings.seen_cluster
    if has_kept_copy and settings.is_new and not settings.has_peers:
        return Refuse(
            f"this member has had data, which is now in {paths.kept_copy}. Add it to its cluster again, and "
            "start it with --initial-cluster-state=existing. If no member has intact data, restore a "
            f"snapshot. To start afresh, move that copy out of {paths.data_dir}"
        )
    if settings.has_force_flag:
        return IgnoreForceFlag(is_new=True)
    if not settings.has_peers:
        return Bootstrap()
    if not settings.is_new:
        return FindPlace('has the state "existing", so it never founds')
    if has_kept_copy:
        return FindPlace(
            f"has had data, which is now in {paths.kept_copy}. If no node has intact data, restore a "
            "snapshot. To start afresh, stop all nodes, and move such copies out of their data directories"
        )
    if settings.has_seen_cluster and settings.seen_cluster:
        return FindPlace(HAS_SEEN_CLUSTER)
    # A first start, another working directory and lost volumes all look the same.
    return FindPlace("", settings.needs_request)


def _refuse_other_token(stored: Stored, settings: Settings) -> Refuse | None:
    """Reject etcd's flags for a new cluster if they name another token than those of the first start."""
    first_token = stored.identity.token
    asks_for_new_cluster = settings.is_new and settings.token and not settings.has_peers
    if asks_for_new_cluster and settings.cluster_token and first_token not in (None, settings.token):
        return Refuse(
            f'{stored.paths.data_dir} holds a member of another cluster: its token is "{first_token}", not '
            f'"{settings.token}". Use a different --data-dir, --initial-cluster-token={first_token}, or '
            "--initial-cluster-state=existing"
        )
    return None


def find_exclusion(stored: Stored, settings: Settings, member_id: int) -> Exclusion | None:
    """Return the stored diagnosis that keeps this directory from starting as ``member_id``, if any."""
    exclusion = stored.identity.exclusion
    if exclusion is None or exclusion.member_id != member_id or not settings.stored_diagnosis:
        return None
    if exclusion.moved is not None:
        # With ``peers``, the node waits instead of exiting, because the move may be undone.
        may_start = settings.has_peers or has_address(exclusion.moved.peer_urls, settings.url)
        return None if may_start else exclusion
    if exclusion.cause == Cause.MISSING_DATA and stored.has_log:
        return None  # the WAL is back: its volume was only not mounted, or --wal-dir was wrong
    if exclusion.cause == Cause.SUPERSEDED and not settings.stored_successor:
        return None
    return exclusion


def _find_repair(stored: Stored, settings: Settings) -> Repair | None:
    """Return the repair of a node that is damaged or excluded, unless a person has to act."""
    exclusion = stored.identity.exclusion
    if not settings.has_peers:
        return None
    if exclusion is None:
        return Repair(stored.voter, is_removed=False)
    # Any other diagnosis has its own advice. A member that an operator has removed must not return.
    may_be_repair = exclusion.cause == Cause.REMOVED and not exclusion.is_no_repair
    is_own_removal = may_be_repair and _has_requested_removal(stored.voter, settings)
    return Repair(stored.voter, is_removed=True) if is_own_removal else None


def _has_requested_removal(voter: StoredVoter | None, settings: Settings) -> bool:
    return settings.has_peers and voter is not None and voter.has_requested_removal(settings.url)


# The exit.


class Outcome(Struct, frozen=True, kw_only=True):
    """What a member has learned by the time that it stops."""

    member_id: int
    inconsistency: str = ""  # the message of an ``InconsistentData``
    is_superseded: bool = False
    is_removed: bool = False  # from its own log or from a peer
    has_applied_removal: bool = False
    is_removal_final: bool = False  # a remaining voter has saved it
    is_no_repair: bool = False  # the cluster has recorded another reason for the removal


class Done(Struct, frozen=True):
    """Store nothing. The member may start again."""


class Exclude(Struct, frozen=True):
    """Store that the member must not start again."""

    exclusion: Exclusion


class Rejoin(Struct, frozen=True):
    """Store that the log of this node belongs to no member, and start again as an empty node."""


class AwaitRestart(Struct, frozen=True):
    """Exit with an error, so that a service manager starts the member, which then continues its repair."""

    damage: str
    exclusion: Exclusion | None  # to store; None while the removal is not final


def decide_exit(
    stored: Stored, settings: Settings, outcome: Outcome
) -> Done | Exclude | Rejoin | AwaitRestart:
    """Decide what a member that has stopped stores. After an error or a cancellation, it does no more."""
    member_id = outcome.member_id
    if outcome.inconsistency:
        return Exclude(Exclusion(member_id, Cause.INCONSISTENT_DATA, outcome.inconsistency))
    if outcome.is_superseded:
        return Exclude(Exclusion(member_id, Cause.SUPERSEDED, SUPERSEDED))
    if not outcome.is_removed:
        return Done()
    if stored.identity.stage_of(member_id) is not None:  # it was removed before it became a voter
        return Rejoin() if outcome.is_removal_final or outcome.has_applied_removal else Done()
    # Until the removal is final, the last voter may need this member's vote.
    removal = None
    if outcome.is_removal_final:
        removal = Exclusion(member_id, Cause.REMOVED, REMOVED, is_no_repair=outcome.is_no_repair)
    if stored.voter and _has_requested_removal(stored.voter, settings) and not outcome.is_no_repair:
        return AwaitRestart(stored.voter.damage, removal)
    return Done() if removal is None else Exclude(removal)
