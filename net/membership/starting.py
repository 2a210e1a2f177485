"""Execute the decisions of ``core.start``, which cover the start and the exit of a member.

Nothing is bound or written before a decision that needs it. A new member with etcd's flags binds its ports
only after it has queried its peers, because members that waited for each other's responses would deadlock.
"""

from __future__ import annotations

from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import assert_never

from msgspec.structs import replace

from tercet.core.errors import Corruption, Damaged, InconsistentData
from tercet.core.incarnation import Claim
from tercet.core.revision_raise import is_raise_due
from tercet.core.start import (
    AwaitRestart,
    Bootstrap,
    DiscardRequest,
    Done,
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
from tercet.core.stored_identity import Cause, Exclusion, Join, Stage

from ..background.certificate_check import with_checked_files
from ..common.safeguards import Safeguard
from ..config.member_config import CLUSTER_TOKEN, MemberConfig
from ..config.side_files import PEERS, VOTER, StoredPeers
from ..connections.listeners import Listeners, with_auto_certificates
from ..replica.replica import Replica
from ..startup.migrate import finish_import, import_etcd
from ..startup.recovery import BootstrapResult, RecoveredState, recover
from ..startup.revision_raise import append_raise, check_bumped
from ..world import World
from .bootstrap import AlreadyStarted, BootstrapError, plan_first_start, plan_restart
from .discovery import join_discovery
from .discovery_srv import discover
from .exclusion import MemberRemoved, error_of, record_exclusion, stored_move
from .force_flag import check_used_flag, force_recovery, ignore_flag
from .lifecycle.repair import repair_at_start
from .lifecycle.start import confirm_address, find_place, latest_members


@dataclass(frozen=True, slots=True)
class LoadedMember:
    """A member whose ports and data are open, and which may take part in Raft."""

    config: MemberConfig  # with its generated certificates and its discovered cluster
    start: BootstrapResult
    recovered: RecoveredState
    is_joining: bool  # it has ``peers``, and is no voter yet
    ignored_force_reason: str  # why --force-new-cluster had no effect; "" if it had one, or is not set
    claims: dict[str, Claim]  # of competing nodes, by URL


def start_settings(world: World, config: MemberConfig) -> Settings:
    """Return the flags and the safeguards on which ``core.start`` depends."""
    environment = world.environment
    return Settings(
        url=config.initial_advertise_peer_urls[0],
        has_peers=bool(config.peers),
        is_new=config.initial_cluster_state == "new",
        token="" if config.initial_cluster_token == CLUSTER_TOKEN else config.initial_cluster_token,
        has_force_flag=config.force_new_cluster,
        needs_request=config.founds_only_on_request,
        incomplete_restore=Safeguard.INCOMPLETE_RESTORE.is_enabled(environment),
        cluster_token=Safeguard.CLUSTER_TOKEN.is_enabled(environment),
        stored_diagnosis=Safeguard.STORED_DIAGNOSIS.is_enabled(environment),
        stored_successor=Safeguard.STORED_SUCCESSOR.is_enabled(environment),
        seen_cluster=Safeguard.SEEN_CLUSTER.is_enabled(environment),
        force_once=Safeguard.FORCE_ONCE.is_enabled(environment),
    )


class Starter:
    """One start of a member. ``has_seen_cluster``: this process has been a member before."""

    def __init__(
        self, world: World, config: MemberConfig, listeners: Listeners, *, has_seen_cluster: bool
    ) -> None:
        self._world = world
        self._config = config
        self._listeners = listeners
        self._directory = config.directory(world)
        self._settings = replace(start_settings(world, config), has_seen_cluster=has_seen_cluster)
        self._damage: Damaged | None = None  # that a step has found
        self._ignored_force_reason = ""
        self._has_discarded_request = False  # or has tried to
        self._has_certificates = False
        self._is_listening = False

    async def start(self, resources: ExitStack) -> LoadedMember:
        """Execute decisions until the member is loaded. ``resources`` closes its data.

        It raises the errors that ``net.member.run_member`` lists.
        """
        while True:
            stored = self._inspect()
            with ExitStack() as attempt:  # a repair needs the data closed
                try:
                    loaded = await self._execute(decide_start(stored, self._settings), stored, attempt)
                except Damaged as damage:
                    if stored.damage:  # this step has reported it, or has failed to repair it
                        raise
                    self._damage = damage
                    continue
                if loaded is not None:
                    resources.push(attempt.pop_all())
                    return loaded

    def _inspect(self) -> Stored:
        stored = self._directory.inspect()
        if self._has_discarded_request:
            stored = replace(stored, has_request=False)
        return stored if self._damage is None else replace(stored, damage=str(self._damage))

    def _decide_again(self) -> Start:
        """Return the decision on the data as it is now. A request that has appeared is no change of that."""
        return decide_start(replace(self._inspect(), has_request=False), self._settings)

    async def _execute(self, decision: Start, stored: Stored, resources: ExitStack) -> LoadedMember | None:
        """Execute one decision. Return None if the directory has to be inspected again."""
        world = self._world
        match decision:
            case Refuse(reason, needs_recovery):
                raise Corruption(reason) if needs_recovery else BootstrapError(reason)
            case RepeatDiagnosis(exclusion):
                raise error_of(exclusion, self._config)
            case ReportDamage():
                raise self._damage or Damaged(stored.damage)
            case DiscardRequest():
                self._directory.discard_request()
                self._has_discarded_request = True
            case ImportEtcd():
                await import_etcd(world, self._directory, will_force=self._config.force_new_cluster)
            case FinishImport():
                finish_import(world, self._directory)
            case Repair():
                await self._listen()
                await repair_at_start(world, self._config, self._listeners, stored, decision)
                self._damage = None
                self._settings = replace(self._settings, has_seen_cluster=True)
            case ForceRecovery():
                await self._listen()
                self._ignored_force_reason = await force_recovery(world, self._config, self._listeners)
                self._settings = replace(self._settings, has_force_flag=False)
            case IgnoreForceFlag(is_new):
                self._ignored_force_reason = ignore_flag(world, self._config, is_new=is_new)
                self._settings = replace(self._settings, has_force_flag=False)
            case FindPlace():
                await self._listen()
                start = await find_place(world, self._config, self._listeners, decision, self._is_empty)
                return await self._load(start, resources, confirms_address=False)
            case Bootstrap():
                start = await self._bootstrap(stored)
                await self._listen()
                return await self._load(start, resources, confirms_address=False)
            case Restart(identity):
                await self._listen()
                return await self._restart(plan_restart(self._config, identity), resources)
            case _:
                assert_never(decision)
        return None

    def _is_empty(self) -> bool:
        return isinstance(self._decide_again(), FindPlace)

    def _load_certificates(self) -> None:
        if not self._has_certificates:
            self._config = with_checked_files(self._world, with_auto_certificates(self._world, self._config))
            self._has_certificates = True

    async def _listen(self) -> None:
        self._load_certificates()
        if not self._is_listening:
            await self._listeners.open(self._config)
            self._is_listening = True

    async def _bootstrap(self, stored: Stored) -> BootstrapResult:
        """Return the place that etcd's flags give a new member, unless it has had that place before."""
        world = self._world
        self._load_certificates()
        self._config = await join_discovery(world, await discover(world, self._config))
        try:
            start = await plan_first_start(world, self._config)
        except AlreadyStarted as error:
            # Keep an earlier diagnosis of this member, such as its removal. Unlike this one, it would still
            # apply if the missing WAL were put back.
            earlier = stored.identity.exclusion
            if earlier is None or earlier.member_id != error.own_id:
                exclusion = Exclusion(error.own_id, Cause.MISSING_DATA, str(error), error.members)
                record_exclusion(world, self._config.data_dir, exclusion)
            raise
        if diagnosis := find_exclusion(stored, self._settings, start.identity.member_id):
            raise error_of(diagnosis, self._config)
        # The wait for the peers or for discovery has no limit, so a volume may have been mounted meanwhile.
        if self._decide_again() != Bootstrap():
            raise BootstrapError(f"data has appeared in {self._config.data_dir}: start this member again")
        return start

    async def _restart(self, start: BootstrapResult, resources: ExitStack) -> LoadedMember | None:
        """Load the stored data. Return None if the peers report a removal that continues a repair."""
        try:
            return await self._load(start, resources, confirms_address=bool(self._config.peers))
        except MemberRemoved:
            if isinstance(self._decide_again(), Repair):
                return None
            raise

    async def _load(
        self, start: BootstrapResult, resources: ExitStack, *, confirms_address: bool
    ) -> LoadedMember:
        """Open the data, and record that the member is about to take part in Raft."""
        world = self._world
        config = self._config
        recovered = await recover(world, config, start, resources)
        if self._ignored_force_reason:
            check_used_flag(config, start.identity.member_id, latest_members(recovered))
        if self._needs_bump(recovered):
            check_bumped(world, config)
        is_joining = self._record_start(start, recovered.claim)
        claims = {}
        if confirms_address:
            claims = await confirm_address(world, config, self._listeners, start.identity, recovered)
        # Only now, because the previous incarnation may have served while this node waited.
        if self._needs_raise(start.identity.member_id, recovered):
            recovered = await append_raise(world, config, start.identity.cluster_id, recovered)
        return LoadedMember(config, start, recovered, is_joining, self._ignored_force_reason, claims)

    @property
    def _is_node(self) -> bool:
        return self._config.is_embedded or bool(self._config.peers)

    def _needs_bump(self, recovered: RecoveredState) -> bool:
        """Return whether this is a node, and one of several members of a restore that has had no leader."""
        incarnation = recovered.claim.incarnation
        is_new_restore = bool(incarnation.origin) and not incarnation.id
        return self._is_node and is_new_restore and len(list(latest_members(recovered).all())) > 1

    def _needs_raise(self, member_id: int, recovered: RecoveredState) -> bool:
        """Return whether this is a node, and the only member of a restore or a recovery that is unused."""
        if not self._is_node or not is_raise_due(recovered.claim.incarnation, recovered.state.log):
            return False
        return [member.id for member in latest_members(recovered).all()] == [member_id]

    def _record_start(self, start: BootstrapResult, claim: Claim) -> bool:
        """Bring the side files up to date with the loaded data. Return whether the node is still joining."""
        config = self._config
        directory = self._directory
        member_id = start.identity.member_id
        # With etcd's flags, a join must not outlast this start: it would let a later one delete the log.
        join = None
        if config.peers and not start.entries and directory.identity().stage_of(member_id):
            join = Join(member_id, Stage.LEARNER)
        # ``confirm_address`` decides about a move. Any other exclusion that is left is not this data's.
        move = stored_move(self._world, config, member_id)
        directory.update_identity(join=join, exclusion=move, has_used_force_flag=config.force_new_cluster)
        if config.peers or directory.has(PEERS):
            with suppress(OSError):  # a full disk must not prevent a start
                directory.update(PEERS, StoredPeers(config.name, dict(config.peers)))
        voter = directory.read(VOTER)
        if voter is not None and (voter.member_id, voter.incarnation.id) != (member_id, claim.incarnation.id):
            directory.remove(VOTER)
        return join is not None


def record_exit(
    world: World, config: MemberConfig, replica: Replica, errors: list[BaseException]
) -> Done | Exclude | Rejoin | AwaitRestart:
    """Store what ``decide_exit`` says, and return that decision. ``errors`` have stopped the member."""
    outcome = Outcome(
        member_id=replica.member_id,
        inconsistency=next((str(error) for error in errors if isinstance(error, InconsistentData)), ""),
        is_superseded=replica.guard.is_superseded,
        is_removed=replica.removal.noticed.is_set(),
        has_applied_removal=replica.member_id in replica.machine.members.removed,
        is_removal_final=replica.removal.confirmed.is_set(),
        is_no_repair=replica.removal.is_no_repair or replica.machine.members.is_no_repair(replica.member_id),
    )
    directory = config.directory(world)
    stored = Stored(paths=config.paths)
    if outcome.is_removed:  # only then do the files count. An error of the disk must not hide another one
        stored = replace(stored, identity=directory.identity(), voter=directory.read(VOTER))
    decision = decide_exit(stored, start_settings(world, config), outcome)
    match decision:
        case Exclude(exclusion) | AwaitRestart(_, Exclusion() as exclusion):
            record_exclusion(world, config.data_dir, exclusion)
        case Rejoin():
            directory.update_identity(join=Join(replica.member_id, Stage.EVICTED))
    return decision


def raise_for_exit(config: MemberConfig, decision: Done | Exclude | AwaitRestart) -> None:
    """Raise the error of a member that has stopped by itself, unless it was only removed."""
    match decision:
        case Exclude(exclusion) if exclusion.cause != Cause.REMOVED:
            raise error_of(exclusion, config)
        case AwaitRestart(damage):
            error = Damaged(damage)
            error.add_note(
                "The cluster has removed this damaged member. Start it again: it then moves its data to "
                f"{config.paths.kept_copy}, and joins as a new member."
            )
            raise error
