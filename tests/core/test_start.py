"""``core.start``: its invariants hold for every combination of stored state and settings."""

from __future__ import annotations

import re
from itertools import product

import pytest
from msgspec.structs import replace

from tercet.core.data_paths import DataPaths
from tercet.core.incarnation import NO_INCARNATION
from tercet.core.members import MemberView
from tercet.core.repair import StoredVoter
from tercet.core.start import (
    HAS_SEEN_CLUSTER,
    REMOVED,
    SUPERSEDED,
    AwaitRestart,
    Bootstrap,
    DiscardRequest,
    Done,
    EtcdFiles,
    Exclude,
    FindPlace,
    FinishImport,
    ForceRecovery,
    IgnoreForceFlag,
    ImportEtcd,
    Outcome,
    Refuse,
    Rejoin,
    Repair,
    RepeatDiagnosis,
    ReportDamage,
    Restart,
    Settings,
    Start,
    Stored,
    decide_exit,
    decide_start,
    find_exclusion,
)
from tercet.core.stored_identity import Cause, Exclusion, Join, Stage, StoredIdentity
from tercet.core.wal import Identity

OWN = 7
URL = "http://n1:2380"
NEW_URL = "http://moved:2380"
LOG = Identity(1, OWN)
PATHS = DataPaths("/data", "/wal")
BOTH = (False, True)

MOVE = Exclusion(OWN, Cause.INCONSISTENT_DATA, "moved", (MemberView(OWN, "n1", (NEW_URL,), (), False),))
LOSS = replace(MOVE, cause=Cause.MISSING_DATA)  # it lists members too, but is no move
EXCLUSIONS = (None, MOVE, Exclusion(8, Cause.REMOVED, ""), *(Exclusion(OWN, cause, "") for cause in Cause))
JOINS = (None, Join(8, Stage.EMPTY), *(Join(OWN, stage) for stage in Stage))
VOTER = StoredVoter(1, OWN, NO_INCARNATION)
REQUESTER = replace(VOTER, damage="a bad page", requester_url=URL)
VOTERS = (None, VOTER, REQUESTER, replace(REQUESTER, requester_url=NEW_URL))
ETCD_FILES = [
    EtcdFiles(**dict(zip(EtcdFiles.__struct_fields__, values, strict=True)))
    for values in product(BOTH, repeat=len(EtcdFiles.__struct_fields__))
]
SETTINGS = [
    Settings(url=URL, has_peers=has_peers, is_new=is_new, token=token, has_force_flag=force)
    for has_peers, is_new, token, force in product(BOTH, BOTH, ("", "other"), BOTH)
]
RESTARTABLE = Stored(paths=PATHS, has_backend=True, has_log=True, log=LOG)


def directories():
    """Yield the states that ``inspect`` can return. Those of an import have only a few identities."""
    identities = [
        StoredIdentity(token="first", exclusion=exclusion, join=join, has_used_force_flag=was_used)
        for exclusion, join, was_used in product(EXCLUSIONS, JOINS, BOTH)
    ]
    for has_backend, has_log, has_kept_copy, damage in product(BOTH, BOTH, BOTH, ("", "a bad page")):
        files = Stored(
            paths=PATHS, has_backend=has_backend, has_log=has_log, has_kept_copy=has_kept_copy, damage=damage
        )
        native = replace(files, log=LOG if has_log else None)
        for identity, voter in product(identities, VOTERS):
            yield replace(native, identity=identity, voter=voter)
        for identity in (StoredIdentity(), StoredIdentity(join=Join(OWN, Stage.EMPTY))):
            yield replace(native, identity=identity, has_request=True)
            for etcd, has_other_log, is_staged in product(ETCD_FILES, BOTH, BOTH):
                yield replace(
                    files,
                    identity=identity,
                    etcd=etcd,
                    has_other_log=has_other_log,
                    has_staged_backend=is_staged,
                )
            yield replace(native, identity=identity, has_staged_backend=True)
            yield replace(native, identity=identity, has_other_log=True)
            yield replace(native, identity=identity, has_only_placeholder=True)
            yield replace(native, identity=replace(identity, is_restoring=True))


INVARIANTS = []


def invariant(check):
    INVARIANTS.append(check)
    return check


def test_invariants_hold_for_every_start():
    """One test checks them all. With a shared fixture, mutation testing would run only the first test."""
    starts = [
        (stored, settings, decide_start(stored, settings))
        for stored in directories()
        for settings in SETTINGS
    ]
    for check in INVARIANTS:
        check(starts)


def of_kind(starts, *kinds):
    selected = [start for start in starts if isinstance(start[2], kinds)]
    assert selected
    return selected


def is_disposable(stored, settings):
    """Return whether the log is that of an unfinished join, in which the node has acknowledged nothing."""
    return settings.has_peers and stored.identity.stage_of(OWN) in (Stage.EMPTY, Stage.EVICTED)


@invariant
def every_decision_is_reached(starts):
    assert {type(decision) for _, _, decision in starts} == set(Start.__args__)


@invariant
def excluded_data_never_votes(starts):
    for stored, settings, _ in of_kind(starts, Restart, ForceRecovery):
        exclusion = stored.identity.exclusion
        if exclusion is not None and exclusion.member_id == OWN:
            # The first has its WAL back. The second waits in ``lifecycle.decide_restart``.
            assert exclusion.cause == Cause.MISSING_DATA or (exclusion == MOVE and settings.has_peers)
    for stored, settings, _ in of_kind(starts, Bootstrap):
        exclusion = stored.identity.exclusion
        is_own = exclusion is not None and exclusion.member_id == OWN
        assert find_exclusion(stored, settings, OWN) == (exclusion if is_own else None)


@invariant
def member_never_founds_or_joins_beside_data_that_it_has_not_used(starts):
    for stored, settings, decision in of_kind(starts, FindPlace, Bootstrap):
        assert not (stored.has_backend or stored.has_log) or (
            stored.has_log and is_disposable(stored, settings)
        )
        may_found = not decision.objection if isinstance(decision, FindPlace) else settings.is_new
        assert not (may_found and stored.has_kept_copy)
        assert not (may_found and not settings.is_new)


@invariant
def member_never_runs_beside_a_restore_another_log_or_damage(starts):
    for stored, _, _ in of_kind(starts, FindPlace, Bootstrap, Restart, ForceRecovery, IgnoreForceFlag):
        assert stored.etcd is None
        assert not (stored.has_other_log or stored.has_only_placeholder or stored.identity.is_restoring)
        assert not stored.damage
        assert stored.has_backend or not stored.has_staged_backend


@invariant
def import_never_replaces_a_backend_or_a_log_that_it_has_not_written(starts):
    for stored, _, _ in of_kind(starts, ImportEtcd, FinishImport):
        assert not stored.has_backend
        if not stored.has_staged_backend:  # exactly one WAL is there, and it is not Tercet's
            assert not stored.has_log and stored.etcd.has_log != stored.has_other_log


@pytest.mark.parametrize(
    ("files", "step"),
    [
        ("etcd_log", None),
        ("other_log", None),
        ("staged_backend etcd_log log", None),
        ("staged_backend etcd_imported_log log", None),
        ("staged_backend other_log log", None),
        ("staged_backend log", "pass the --wal-dir of the restore$"),
        ("etcd_imported_log log", "pass the --wal-dir of the restore$"),
        ("etcd_log log", "move /data/member/wal aside$"),
        ("etcd_log other_log", "move /data/member/wal aside$"),
        ("", "has no WAL for it"),
        ("staged_backend", "has no WAL for it"),
        ("etcd_imported_log", "has no WAL for it"),
        ("backend etcd_log", "move /data/member/backend aside"),
        ("backend log", "move the file out of /data"),
    ],
)
def test_etcds_database_is_imported_or_the_rejection_names_the_step(files, step):
    etcd = {f"has_{name.removeprefix('etcd_')}": True for name in files.split() if name.startswith("etcd_")}
    own = {f"has_{name}": True for name in files.split() if not name.startswith("etcd_")}
    decision = decide_start(Stored(paths=PATHS, etcd=EtcdFiles(**etcd), **own), Settings(url=URL))
    assert decision == ImportEtcd() if step is None else re.search(step, decision.reason)


def with_identity(**fields):
    return replace(RESTARTABLE, identity=StoredIdentity(**fields))


NODE = {"has_peers": True}
EMPTY = Stored(paths=PATHS)
NO_REPAIR = Exclusion(OWN, Cause.REMOVED, REMOVED, is_no_repair=True)


@pytest.mark.parametrize(
    ("stored", "flags", "decision"),
    [
        (replace(EMPTY, has_staged_backend=True, has_log=True, log=LOG), {}, FinishImport()),
        (replace(RESTARTABLE, has_staged_backend=True), {}, Restart(LOG)),
        (replace(RESTARTABLE, has_backend=False), {}, Restart(LOG)),
        (replace(RESTARTABLE, has_request=True), {}, Restart(LOG)),
        (replace(RESTARTABLE, has_request=True), NODE, DiscardRequest()),
        (replace(RESTARTABLE, damage="a bad page", voter=VOTER), NODE, Repair(VOTER, is_removed=False)),
        (with_identity(join=Join(OWN, Stage.EMPTY)), NODE, FindPlace("")),
        (with_identity(join=Join(OWN, Stage.EMPTY)), {}, Restart(LOG)),
        (with_identity(exclusion=Exclusion(OWN, Cause.MISSING_DATA, "")), {}, Restart(LOG)),
        (with_identity(exclusion=Exclusion(8, Cause.REMOVED, "")), {}, Restart(LOG)),
        (with_identity(exclusion=LOSS), {}, Restart(LOG)),
        (with_identity(join=Join(8, Stage.EMPTY)), NODE, Restart(LOG)),
        (with_identity(exclusion=MOVE), {}, RepeatDiagnosis(MOVE)),
        (with_identity(exclusion=MOVE), {"url": NEW_URL}, Restart(LOG)),
        (with_identity(exclusion=MOVE), NODE, Restart(LOG)),
        (with_identity(exclusion=NO_REPAIR), {"stored_successor": False}, RepeatDiagnosis(NO_REPAIR)),
        (replace(with_identity(exclusion=NO_REPAIR), voter=REQUESTER), NODE, RepeatDiagnosis(NO_REPAIR)),
        (with_identity(), {"token": "other"}, Restart(LOG)),
        (with_identity(token="other"), {"token": "other"}, Restart(LOG)),
        (with_identity(has_used_force_flag=True), {"has_force_flag": True}, IgnoreForceFlag(is_new=False)),
        (EMPTY, {"has_force_flag": True}, IgnoreForceFlag(is_new=True)),
        (replace(EMPTY, has_kept_copy=True), {"is_new": False}, Bootstrap()),
        (EMPTY, NODE, FindPlace("")),
        (EMPTY, NODE | {"has_seen_cluster": True}, FindPlace(HAS_SEEN_CLUSTER)),
        (EMPTY, NODE | {"has_seen_cluster": True, "seen_cluster": False}, FindPlace("")),
    ],
)
def test_start_does_no_less_than_the_invariants_allow(stored, flags, decision):
    assert decide_start(stored, Settings(**{"url": URL, **flags})) == decision


@pytest.mark.parametrize("flags", [NODE, {"url": NEW_URL}])
def test_lost_data_stays_excluded_where_a_moved_member_may_start(flags):
    stored = replace(EMPTY, identity=StoredIdentity(exclusion=LOSS))
    assert find_exclusion(stored, Settings(**{"url": URL, **flags}), OWN) == LOSS


@pytest.mark.parametrize("has_peers", BOTH)
def test_lost_wal_needs_a_recovery_unless_the_node_can_be_replaced(has_peers):
    decision = decide_start(replace(EMPTY, has_backend=True), Settings(url=URL, has_peers=has_peers))
    assert decision.needs_recovery != has_peers


def test_node_that_has_moved_its_data_aside_looks_for_a_place_but_does_not_found():
    decision = decide_start(replace(EMPTY, has_kept_copy=True), Settings(url=URL, **NODE))
    assert isinstance(decision, FindPlace) and decision.objection


@invariant
def only_a_lost_wal_with_etcds_flags_needs_a_recovery(starts):
    for stored, settings, decision in of_kind(starts, Refuse):
        assert decision.needs_recovery == ("unless the WAL is lost" in decision.reason)
        if decision.needs_recovery:
            assert stored.has_backend and not stored.has_log and not settings.has_peers


@invariant
def only_a_node_gives_up_its_place_and_only_for_its_own_damage(starts):
    for stored, settings, decision in of_kind(starts, Repair):
        assert settings.has_peers and decision.voter == stored.voter
        if decision.is_removed:
            assert stored.identity.exclusion.cause == Cause.REMOVED and stored.voter == REQUESTER
        else:
            assert stored.damage and stored.identity.exclusion is None
    for stored, _, _ in of_kind(starts, ReportDamage):
        assert stored.damage


@invariant
def force_flag_takes_effect_once_and_is_never_dropped(starts):
    for stored, settings, _ in of_kind(starts, ForceRecovery):
        assert settings.has_force_flag and not stored.identity.has_used_force_flag
        assert stored.has_log and not is_disposable(stored, settings)
    for _, settings, _ in of_kind(starts, FindPlace, Bootstrap, Restart):
        assert not settings.has_force_flag


@invariant
def intact_data_restarts_unless_the_flags_ask_for_another_cluster(starts):
    for stored, settings, decision in starts:
        is_plain = replace(stored, identity=StoredIdentity(), voter=None, has_kept_copy=False) == RESTARTABLE
        identity = stored.identity
        if is_plain and identity == StoredIdentity(token="first") and not settings.has_force_flag:
            is_other_cluster = settings.token and settings.is_new and not settings.has_peers
            assert isinstance(decision, Refuse) if is_other_cluster else decision == Restart(LOG)


@invariant
def request_to_found_outlasts_only_the_start_of_a_node_that_may_found(starts):
    for stored, settings, decision in starts:
        if stored.has_request:
            continue
        with_request = decide_start(replace(stored, has_request=True), settings)
        if decision == IgnoreForceFlag(is_new=True):  # the next decision counts
            assert with_request == decision
        elif settings.has_peers and decision != FindPlace(""):
            assert with_request == DiscardRequest()
        else:
            assert with_request == decision


@invariant
def need_for_a_request_changes_only_how_an_empty_node_founds(starts):
    for stored, settings, decision in starts:
        expected = replace(decision, needs_request=True) if decision == FindPlace("") else decision
        assert decide_start(stored, replace(settings, needs_request=True)) == expected


@pytest.mark.parametrize(
    ("safeguard", "stored", "flags", "decision"),
    [
        ("incomplete_restore", Stored(paths=PATHS, has_only_placeholder=True), {}, Bootstrap()),
        ("seen_cluster", Stored(paths=PATHS, has_kept_copy=True), {}, Bootstrap()),
        ("seen_cluster", Stored(paths=PATHS, has_kept_copy=True), {"has_peers": True}, FindPlace("")),
        ("cluster_token", StoredIdentity(token="first"), {"token": "other"}, Restart(LOG)),
        ("stored_diagnosis", StoredIdentity(exclusion=Exclusion(OWN, Cause.REMOVED, "")), {}, Restart(LOG)),
        (
            "stored_successor",
            StoredIdentity(exclusion=Exclusion(OWN, Cause.SUPERSEDED, "")),
            {},
            Restart(LOG),
        ),
        ("force_once", StoredIdentity(has_used_force_flag=True), {"has_force_flag": True}, ForceRecovery()),
    ],
)
def test_disabled_safeguard_lets_the_start_continue(safeguard, stored, flags, decision):
    if isinstance(stored, StoredIdentity):
        stored = replace(RESTARTABLE, identity=stored)
    assert decide_start(stored, Settings(url=URL, **flags)) != decision
    assert decide_start(stored, Settings(url=URL, **flags, **{safeguard: False})) == decision


# The exit.

REMOVAL = Exclusion(OWN, Cause.REMOVED, REMOVED)
FINAL = {"is_removed": True, "is_removal_final": True}
APPLIED = {"is_removed": True, "has_applied_removal": True}
LEARNER = replace(RESTARTABLE, identity=StoredIdentity(join=Join(OWN, Stage.LEARNER)))


@pytest.mark.parametrize(
    ("stored", "outcome", "decision"),
    [
        (RESTARTABLE, {}, Done()),
        (replace(RESTARTABLE, voter=REQUESTER), {}, Done()),
        (LEARNER, {"inconsistency": "x", **FINAL}, Exclude(Exclusion(OWN, Cause.INCONSISTENT_DATA, "x"))),
        (LEARNER, {"is_superseded": True, **FINAL}, Exclude(Exclusion(OWN, Cause.SUPERSEDED, SUPERSEDED))),
        (RESTARTABLE, APPLIED, Done()),
        (RESTARTABLE, FINAL, Exclude(REMOVAL)),
        (replace(RESTARTABLE, voter=VOTERS[-1]), FINAL, Exclude(REMOVAL)),
        (replace(RESTARTABLE, voter=REQUESTER), APPLIED, AwaitRestart("a bad page", None)),
        (replace(RESTARTABLE, voter=REQUESTER), FINAL, AwaitRestart("a bad page", REMOVAL)),
        (replace(RESTARTABLE, voter=REQUESTER), {"is_no_repair": True, **APPLIED}, Done()),
        (replace(RESTARTABLE, voter=REQUESTER), {"is_no_repair": True, **FINAL}, Exclude(NO_REPAIR)),
        (LEARNER, {"is_removed": True}, Done()),
        (LEARNER, APPLIED, Rejoin()),
        (LEARNER, FINAL, Rejoin()),
    ],
)
def test_exit_stores_what_the_next_start_needs(stored, outcome, decision):
    settings = Settings(url=URL, has_peers=True)
    assert decide_exit(stored, settings, Outcome(member_id=OWN, **outcome)) == decision
    match decision:
        case Exclude(exclusion):
            changes, expected = {"exclusion": exclusion}, RepeatDiagnosis
        case AwaitRestart(_, Exclusion() as exclusion):
            changes, expected = {"exclusion": exclusion}, Repair
        case Rejoin():
            changes, expected = {"join": Join(OWN, Stage.EVICTED)}, FindPlace
        case _:
            changes, expected = {}, Restart
    after = replace(stored, identity=replace(stored.identity, **changes))
    assert isinstance(decide_start(after, settings), expected)


def test_member_with_etcds_flags_does_not_continue_the_repair_of_a_node():
    stored = replace(RESTARTABLE, voter=REQUESTER)
    assert decide_exit(stored, Settings(url=URL), Outcome(member_id=OWN, **FINAL)) == Exclude(REMOVAL)
