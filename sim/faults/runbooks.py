"""The operator's procedures that end a run: a recovery, a restore, a replacement, and the life cycle.

Each follows its runbook under faults of its own, on the data and the settings that the run has left, and
checks what the documentation promises. A recovery or a restore may lose writes, and reuse or skip revisions,
and an automatic promotion takes longer than the fault phase of most runs. So these are not kinds of fault,
like the jobs in ``operator``: one of them runs after all other checks have passed, without the checkers.
"""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from types import MappingProxyType
from typing import Final, TypeVar

import trio

from tercet.core.errors import TercetError
from tercet.core.etcd.snapshot import Import
from tercet.core.machine import Machine
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.snapshot_metadata import SNAPSHOT_MODE
from tercet.net.client.client import Client
from tercet.net.client.connect import connect
from tercet.net.client.holding.lease import LeaseLost
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.client.rpc.errors import ClusterRestored
from tercet.net.config.member_config import MemberConfig
from tercet.net.connections.dial import Dialer
from tercet.net.member import run_member
from tercet.net.membership.survivors import RecoveryRejected, open_survivors
from tercet.net.peers.pings import PING_SECONDS
from tercet.net.startup.restore import RestoreOptions, restore
from tercet.net.world import World

from ..cluster import Cluster
from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Violation
from ..engine.seeds import stream
from .kind import Fault
from .nemesis import Nemesis
from .operator import LOGIN, call_unary, with_login

T = TypeVar("T")

#: A smaller cluster follows no runbook.
VOTERS_MIN: Final = 3
_HOST: Final = "probe"
_STEP_SECONDS: Final = 30.0  # timeout for each step of a procedure
_REQUEST_SECONDS: Final = 2.0
_RETRY_SECONDS: Final = 0.2
_POLL_SECONDS: Final = 0.02
_DISK_SECONDS: Final = 1.0  # for the disk operations of a command or a start
_SYNC_SECONDS: Final = 1.0  # between a client's updates of its endpoints
#: The shortest timeouts of ``mixed_settings``, because a promotion takes 10 of the learner's.
_LEARNER_TIMING: Final = {"heartbeat_interval_ms": 60, "election_timeout_ms": 300}
#: As documented. The product's constant would follow a wrong change.
_HEALTHY_SECONDS: Final = 10 * _LEARNER_TIMING["election_timeout_ms"] / 1000
#: A node with ``peers`` needs only 2 election timeouts, so this gives it the same period.
_JOINER_TIMING: Final = {"election_timeout_ms": round(_HEALTHY_SECONDS / 2 * 1000)}
_DECISION_SECONDS: Final = 3.0  # for a node to query its peers, also silent ones, and to act
_CLOCK_TOLERANCE: Final = 0.9  # the learner's clock may run fast
_LEASE_TTL: Final = 600  # seconds; longer than any procedure
_REVISION_BUMP: Final = 1_000_000
_PENDING_CHANGE_PROBABILITY: Final = 0.5  # that a membership change is in progress when a quorum is lost
_ABSENT_PEER_URL: Final = "http://absent:2380"
_BACKUP_FILE: Final = "/backup.db"
_UNUSED_KEY: Final = b"\0probe"
_TOKEN_KEY: Final = b"\0token"
_MEMBERSHIP: Final = ObjectId.component(Component.MEMBERSHIP)
_STORAGE: Final = ObjectId.component(Component.STORAGE)


async def follow_runbook(name: str, cluster: Cluster, nemesis: Nemesis) -> Violation | None:
    """Perform a procedure of ``RUNBOOKS``, and return a violation if it breaks a promise.

    The cluster must be idle and healthy, and is unusable afterward. Nothing happens if it has a learner,
    fewer than ``VOTERS_MIN`` voters, or a different number of members than of hosts.
    """
    members = cluster.replicas[cluster.names[0]].members()
    has_learner = any(member.is_learner for member in members)
    has_host_per_member = len(members) == len(cluster.names)
    if has_learner or not has_host_per_member or len(members) < VOTERS_MIN:
        return None
    nemesis.nodes = cluster.names  # the run may have replaced members
    procedure = _Procedure(cluster, nemesis)

    async def program(_: World) -> None:
        with procedure.scope:
            await RUNBOOKS[name](procedure)

    await cluster.sim.start(_HOST, program).done.wait()
    return procedure.violation


class _Procedure:
    """The steps of one procedure. They run on the operator's host."""

    def __init__(self, cluster: Cluster, nemesis: Nemesis) -> None:
        #: The first broken promise, which also cancels ``scope``.
        self.violation: Violation | None = None
        self.scope = trio.CancelScope()
        self._cluster = cluster
        self._sim = cluster.sim
        self._nemesis = nemesis
        self._rng = stream(cluster.sim.seed, "runbook")
        self._key_numbers = itertools.count()
        #: The revision of each key that must survive. A lease may expire, so these keys have none.
        self._surviving_revisions = _revisions_of(self._machine_of(cluster.names[0]))
        self._highest_token = self._machine_of(cluster.names[0]).revision

    # -- Recover from a lost quorum ---------------------------------------------------------------

    async def recover(self) -> None:
        """Lose all members but one, recover that one, and add a member.

        The minority is lost first. Recovering one of its members must be rejected, because the others still
        have a quorum. Then that quorum loses power, and one of its members is recovered: by the command, or
        by a start with ``--force-new-cluster``.
        """
        cluster = self._cluster
        names = self._rng.sample(cluster.names, len(cluster.names))
        has_pending_change = self._rng.random() < _PENDING_CHANGE_PROBABILITY
        if has_pending_change:  # only the leader will have the change in its log, so it must be the survivor
            names.sort(key=lambda name: name != cluster.leader())
        quorum_size = len(names) // 2 + 1
        survivor = names[0]
        async with self._keeping_client():
            await self._lose_minority(names[quorum_size:])
            await self._lose_quorum(survivor, names[1:quorum_size], has_pending_change=has_pending_change)
            uses_flag = self._rng.random() < 0.5
            await self._recover_survivor(survivor, uses_flag=uses_flag)
        added = await self._add_member(learner=False)
        await self._check_data("recovery keeps acknowledged writes", added)
        if uses_flag:
            await self._check_flag_is_spent(survivor, added)

    @asynccontextmanager
    async def _keeping_client(self) -> AsyncIterator[None]:
        """Keep a program's client open while the body recovers the cluster, and check that it follows.

        A recovery may lose writes and reuse their revisions, so the client's watch and lease must end.
        """

        async def hold_lease(task_status: trio.TaskStatus[None]) -> None:
            with suppress(LeaseLost):
                async with db.lease(_LEASE_TTL):
                    task_status.started()
                    await trio.sleep_forever()

        async def follow_watch() -> None:
            with suppress(ClusterRestored):
                async for _ in watch:
                    pass

        db = connect(self._cluster.endpoints, user=LOGIN.name, password=LOGIN.password)
        async with db, db.watch(_UNUSED_KEY) as watch, trio.open_nursery() as holders:
            with suppress(TercetError):  # the database may be full
                await holders.start(hold_lease)
            yield
            await self._retry_until_success(
                "a client follows a recovery", _HOST, partial(db.get, _UNUSED_KEY)
            )
            await self._retry_until_success("a recovery ends a watch", _HOST, follow_watch)
            await self._wait_until("a recovery ends a lease", _HOST, lambda: not holders.child_tasks)

    async def _lose_minority(self, minority: Sequence[str]) -> None:
        """Kill these members for good, and check that the command refuses to recover one of them."""
        for name in minority:
            self._inject("kill", name)
            self._cluster.leave(name)
        if not await self._is_recovery_rejected(minority[-1]):
            detail = "the command recovered this member, although the others were running and had a quorum"
            await self._fail_promise("needless recovery is rejected", detail, minority[-1], _MEMBERSHIP)

    async def _lose_quorum(self, survivor: str, lost: Sequence[str], *, has_pending_change: bool) -> None:
        """Write some keys, and then cut the power of the remaining members. Only ``survivor`` will return."""
        quorum = [survivor, *lost]
        # These members are a bare quorum, so no write commits without the survivor. The recovery must
        # therefore keep every write that is acknowledged.
        await self._wait_until_serving(quorum)
        await self._write_keys(quorum)
        if has_pending_change:
            await self._begin_membership_change(survivor, lost)
        for name in quorum:
            self._inject("power-cut", name)
        for name in lost:
            self._cluster.leave(name)

    async def _recover_survivor(self, survivor: str, *, uses_flag: bool) -> None:
        """Recover a member with ``--force-new-cluster`` or the command. Check its data and its members."""
        if uses_flag:
            await self._start_with_flag(survivor)
        else:
            await self._run_recover_command(survivor)
            self._cluster.start_one(survivor)
        await self._check_data("recovery keeps acknowledged writes", survivor)
        await self._check_tokens("tokens rise across a recovery", survivor)
        member_count = len(self._cluster.replicas[survivor].members())
        if member_count != 1:
            detail = f"after the recovery, its cluster has {member_count} members"
            await self._fail_promise("recovery leaves one member", detail, survivor, _MEMBERSHIP)

    async def _begin_membership_change(self, survivor: str, lost: Sequence[str]) -> None:
        """Request a membership change that cannot commit, because the ``lost`` members do not receive it."""
        async with self._rpc_client([survivor]) as client:
            method, request = self._rng.choice(
                (
                    ("MemberAdd", rpc.MemberAddRequest(peerURLs=[_ABSENT_PEER_URL])),
                    ("MemberAdd", rpc.MemberAddRequest(peerURLs=[_ABSENT_PEER_URL], isLearner=True)),
                    ("MemberRemove", rpc.MemberRemoveRequest(ID=self._cluster.replicas[lost[0]].member_id)),
                )
            )
            # This call logs in if necessary. A login needs a quorum, so it must precede the fault.
            with suppress(TercetError):
                await call_unary(client, "Cluster/MemberList", rpc.MemberListRequest())
            for name in lost:
                self._inject("no-appends", name)
            with self._sim.world_for(_HOST).clock.timeout(_RETRY_SECONDS), suppress(TercetError):
                await call_unary(client, f"Cluster/{method}", request)

    async def _is_recovery_rejected(self, name: str) -> bool:
        """Run ``tercetutl recover`` on a stopped member, and return whether it rejects the recovery."""
        is_rejected = False

        async def program(world: World) -> None:
            nonlocal is_rejected
            try:
                await _recover_command(self._cluster.config(name), world)
            except RecoveryRejected:
                is_rejected = True

        await self._sim.start(name, program).done.wait()
        return is_rejected

    async def _run_recover_command(self, name: str) -> None:
        """Run ``tercetutl recover``, and repeat it if a power cut interrupts it. Then cut the power."""
        command = partial(_recover_command, self._cluster.config(name))
        with self._injecting("crash-at-disk", name, amount=self._rng.randint(1, 8)):
            await self._sim.start(name, command).done.wait()
        await self._wait_until("the command ends", name, lambda: not self._sim.running(name))
        await self._sim.sleep(_DISK_SECONDS)
        self._inject("power-cut", name)

    async def _start_with_flag(self, name: str) -> None:
        """Start a member with ``--force-new-cluster``, and possibly cut its power during that start."""
        self._cluster.reconfigure(name, force_new_cluster=True)
        with self._injecting("crash-at-disk", name, amount=self._rng.randint(1, 20)):
            self._cluster.start_one(name)
            await self._sim.sleep(self._cluster.config(name).request_timeout + _DISK_SECONDS)

    async def _check_flag_is_spent(self, survivor: str, added: str) -> None:
        """Restart the survivor alone, still with the flag. It must not remove the new member."""
        self._inject("kill", added)
        with self._injecting("power-cut", survivor):
            await self._sim.sleep(_POLL_SECONDS)
        await self._sim.sleep(self._cluster.config(survivor).request_timeout + _DISK_SECONDS)
        if len(self._cluster.replicas[survivor].members()) == 1:
            detail = f"at its second start with --force-new-cluster, it removed {added}"
            await self._fail_promise("a new cluster is forced once", detail, survivor, _MEMBERSHIP)

    # -- Restore after a disaster -----------------------------------------------------------------

    async def restore(self) -> None:
        """Save a snapshot from a member that lags, lose all disks, and restore every member."""
        cluster = self._cluster
        source = self._rng.choice([name for name in cluster.names if name != cluster.leader()])
        backup = await self._back_up_lagging_member(source)
        accounts = _accounts_of(self._machine_of(source))
        bump = _REVISION_BUMP if cluster.peers else self._rng.choice((0, _REVISION_BUMP))  # nodes require one
        await self._wipe_and_restore_all(backup, bump)
        # The first start converts the directory from etcd's layout, which must survive a power cut.
        with self._injecting("crash-at-disk", source, amount=self._rng.randint(1, 40)):
            cluster.start()
            await self._sim.sleep(_DISK_SECONDS)
        for name in cluster.names:
            await self._check_restored_member(name, accounts, bump)

    async def _back_up_lagging_member(self, source: str) -> bytes:
        """Request a snapshot while ``source`` lacks acknowledged writes, which it must contain anyway."""
        other_members = [name for name in self._cluster.names if name != source]
        backups: list[bytes] = []
        async with trio.open_nursery() as nursery:
            with self._injecting("no-appends", source):
                await self._write_keys(other_members)
                nursery.start_soon(self._save_snapshot, source, backups.append)
                await self._sim.sleep(_RETRY_SECONDS)
        return backups[0]

    async def _wipe_and_restore_all(self, backup: bytes, bump: int) -> None:
        """Erase every member's disk, and restore the backup to it. Then cut the power, to test durability."""
        cluster = self._cluster
        for name in cluster.names:
            self._inject("power-cut", name)
            self._sim.host(name).disk.wipe()
        for name in cluster.names:
            await self._sim.start(
                name, partial(self._restore_command, cluster.names, backup, bump)
            ).done.wait()
        await self._sim.sleep(_DISK_SECONDS)
        for name in cluster.names:
            self._inject("power-cut", name)

    async def _check_restored_member(self, name: str, accounts: object, bump: int) -> None:
        """Check that a member has all keys and ``accounts``, and no history before the revision ``bump``."""
        await self._check_data("a backup has all earlier writes", name)
        machine = self._machine_of(name)
        if _accounts_of(machine) != accounts:
            detail = "its users, roles or authentication setting differ from those before the backup"
            auth = ObjectId.component(Component.AUTH)
            await self._fail_promise("a backup has all accounts", detail, name, auth)
        if bump and machine.store.compacted < bump:
            detail = f"after --bump-revision {bump}, its history begins at {machine.store.compacted}"
            await self._fail_promise("a restore bumps the revision", detail, name, _STORAGE)

    async def _save_snapshot(self, name: str, store: Callable[[bytes], None]) -> None:
        """Download a snapshot as ``tercetctl snapshot save`` does."""

        async def download() -> bytes:
            metadata = (*client.metadata, (SNAPSHOT_MODE, "current"))
            call = (await client.connection()).start("/etcdserverpb.Maintenance/Snapshot", metadata)
            call.send(rpc.SnapshotRequest().SerializeToString(), end=True)
            pieces = []
            while (message := await call.receive()) is not None:
                pieces.append(rpc.SnapshotResponse.FromString(message).blob)
            return b"".join(pieces)

        async with self._rpc_client([name]) as client:
            store(
                await self._retry_until_success(
                    "a snapshot is saved", name, partial(with_login, client, download)
                )
            )

    async def _restore_command(
        self, members: Sequence[str], backup: bytes, bump: int, world: World, cluster_token: str = "restored"
    ) -> None:
        """Take the steps of ``tercetutl snapshot restore`` on a member's empty disk."""
        cluster = self._cluster
        name = world.name
        options = RestoreOptions(
            name=name,
            data_dir=cluster.config(name).data_dir,
            wal_dir=cluster.config(name).wal_dir,
            initial_cluster={member: (cluster.peer_url(member),) for member in members},
            initial_cluster_token=cluster_token,
            initial_advertise_peer_urls=(cluster.peer_url(name),),
            bump_revision=bump,
            mark_compacted=bump > 0,
        )
        # An operator corrects a clock that a fault has left behind that of the backup, as the error advises.
        saved_at = Import(lambda offset, length: backup[offset : offset + length], len(backup)).saved_at()
        clock = self._sim.host(name).clock
        clock.jump(max(0, saved_at * 10**9 - clock.wall_ns()))
        world.disk.write_atomic(_BACKUP_FILE, backup)
        await restore(world, _BACKUP_FILE, options)

    # -- Replace a member -------------------------------------------------------------------------

    async def replace(self) -> None:
        """Add a learner that promotes itself, and remove the only member that a client was given."""
        cluster = self._cluster
        voters = cluster.names
        retired = self._rng.choice(voters)
        connection = self._rpc_client([retired])
        async with Client(connection, auto_sync_interval=_SYNC_SECONDS) as syncing_client:
            learner = await self._add_member(learner=True)
            url = cluster.client_url(learner)
            disturb = self._rng.choice((self._cut_off_learner, self._starve_learner, self._refuse_dials))
            await disturb(learner, self._rng.choice(voters))
            if url in connection.endpoints and not self._is_promoted(learner):
                await self._fail_promise(
                    "a client dials only voters", f"it lists the learner {learner}", _HOST
                )
            await self._wait_for_promotion(learner)
            await self._wait_until(
                "a client learns of a new voter", _HOST, lambda: url in connection.endpoints
            )

            await self._remove_member(retired)
            # Cut the client off from all earlier voters, so that only the new member can serve it.
            for name in voters:
                self._inject("one-way", _HOST, name)
            await self._retry_until_success(
                "a client follows the membership", _HOST, partial(syncing_client.get, _UNUSED_KEY)
            )
        await self._check_data("a new member has all writes", learner)

    async def _cut_off_learner(self, learner: str, voter: str) -> None:
        """Cut the learner off from one live voter, and check that it is not promoted too early.

        It must be connected to that voter for ``_HEALTHY_SECONDS`` after the fault has ended.
        """
        await self._sim.sleep(self._rng.uniform(0, _HEALTHY_SECONDS / 2))
        with self._injecting("one-way", learner, voter):
            await self._sim.sleep(_HEALTHY_SECONDS * 1.2)
        await self._sim.sleep(_HEALTHY_SECONDS * _CLOCK_TOLERANCE)
        if self._is_promoted(learner):
            detail = f"it was promoted before it had been connected to {voter} for {_HEALTHY_SECONDS:g} s"
            await self._fail_promise("only a healthy learner is promoted", detail, learner, _MEMBERSHIP)

    async def _starve_learner(self, learner: str, voter: str) -> None:
        """Withhold one entry from the learner, and check that it is not promoted without that entry.

        The learner has enough of the log for ``member promote``, so the automatic promotion must be stricter.
        """
        await self._sim.sleep(_HEALTHY_SECONDS / 8)
        with self._injecting("no-appends", learner):
            await self._wait_until_serving([voter])  # writes the entry
            index = self._machine_of(voter).applied_index
            await self._sim.sleep(_HEALTHY_SECONDS * 1.2)
            if self._is_promoted(learner) and self._machine_of(learner).applied_index < index:
                detail = f"it was promoted although it had not applied entry {index}"
                await self._fail_promise("only a healthy learner is promoted", detail, learner, _MEMBERSHIP)

    async def _refuse_dials(self, learner: str, voter: str) -> None:
        """Check that a learner that refuses all incoming connections is promoted nevertheless.

        The voters must then ask the learner for reverse connections. Its first attempts to open one to
        ``voter`` fail too.
        """
        cluster = self._cluster

        def is_connected(source: str, target: str) -> bool:
            return cluster.replicas[source].connected_since(cluster.replicas[target].member_id) is not None

        # A voter that is still dialing may get its reverse connection before it can refuse one.
        await self._wait_until("members connect", voter, partial(is_connected, voter, learner))
        with self._injecting("refuse", learner):
            reset = self._inject("reset-peers", learner)
            self._nemesis.end(reset)
            await self._sim.sleep(_POLL_SECONDS)
            await self._wait_until("members connect", learner, partial(is_connected, learner, voter))
            # The voter asks for a reverse connection at the learner's second or third ping.
            with self._injecting("refuse", voter):
                await self._sim.sleep(self._rng.uniform(2.5, 4.5) * PING_SECONDS)
            await self._wait_for_promotion(learner)

    def _is_promoted(self, learner: str) -> bool:
        """Return whether any member has applied the promotion. The learner may be the last to do so."""
        machines = map(self._machine_of, self._cluster.names)
        member_id = self._cluster.replicas[learner].member_id
        return any(voter.id == member_id for machine in machines for voter in machine.members.voters())

    async def _wait_for_promotion(self, learner: str) -> None:
        replicas = self._cluster.replicas
        await self._wait_until(
            "a healthy learner is promoted", learner, lambda: not replicas[learner].is_learner
        )

    # -- The life cycle of nodes with peers -------------------------------------------------------

    async def start_strays(self) -> None:
        """Start nodes that the cluster must not admit, during a short outage of the member they imitate."""
        cluster = self._cluster
        original, other = self._rng.sample(cluster.names, 2)
        config = cluster.config(original)
        strays = {
            "clone": config,
            "namesake": config,
            "other-token": replace(config, name="other-token", initial_cluster_token="staging"),
            "short-list": replace(config, name="short-list", peers={other: cluster.peer_url(other)}),
        }
        with self._injecting("kill", original):
            self._sim.host(original).disk.copy_to(self._sim.host("clone").disk, ("/",))
            for host, stray in strays.items():
                url = cluster.peer_url(original).replace(original, host)
                stray = replace(
                    stray, peers={**stray.peers, stray.name: url}, initial_advertise_peer_urls=(url,)
                )
                self._sim.start(host, partial(run_member, config=stray))
            await self._check_no_start("a stray node stays out", tuple(strays))
        await self._wait_until_serving(cluster.names)

    async def leave_and_join(self) -> None:
        """Let a member leave while the others have no quorum without it, and disturb its next join."""
        cluster = self._cluster
        leaver, *others = self._rng.sample(cluster.names, len(cluster.names))
        kind = self._rng.choice(("kill", "pause"))
        async with trio.open_nursery() as nursery:
            with ExitStack() as outage:
                for name in [name for name in others if name != cluster.leader()][: len(others) // 2]:
                    outage.enter_context(self._injecting(kind, name))
                nursery.start_soon(cluster.depart, leaver)
                await self._sim.sleep(_DECISION_SECONDS)
            await self._wait_until("a member leaves", leaver, lambda: not nursery.child_tasks)
        cluster.wipe(leaver)
        cluster.reconfigure(leaver, **_JOINER_TIMING)
        cluster.start_one(leaver)
        await self._wait_until(
            "a node joins as a learner", leaver, lambda: cluster.replicas[leaver].is_learner
        )
        await self._starve_learner(leaver, others[0])
        # A snapshot may have supplied the entry. Otherwise the learner's healthy period begins only now.
        if self._machine_of(leaver).applied_index < self._machine_of(others[0]).applied_index:
            await self._cut_off_learner(leaver, others[0])
        await self._wait_until("a healthy learner is promoted", leaver, cluster.is_settled)

    async def recover_and_meet_lost_members(self) -> None:
        """Recover one member. The others return with their data, which is a quorum, and later without it."""
        cluster = self._cluster
        survivor, *lost = self._rng.sample(cluster.names, len(cluster.names))
        async with self._keeping_client():
            self._inject("power-cut", survivor)
            await self._issue_tokens(lost)
            for name in lost:
                self._inject("power-cut", name)
            await self._recover_survivor(survivor, uses_flag=self._rng.random() < 0.5)
        for name in lost:
            cluster.start_one(name)

        def has_second_leader() -> bool:
            return any(cluster.registered[name].is_leader for name in lost)

        promise = "a recovery leaves one cluster"
        await self._wait_until(
            promise, lost[0], lambda: has_second_leader() or not any(map(self._sim.running, lost))
        )
        if has_second_leader():
            await self._fail_promise(promise, "the lost members have elected a leader", lost[0], _MEMBERSHIP)
        with self._injecting("kill", survivor):
            await self._check_no_start("a superseded member stays stopped", lost)
        for name in lost:
            cluster.wipe(name)
            cluster.start_one(name)
        await self._wait_until("empty nodes join", lost[0], cluster.is_settled)
        await self._check_data("a new member has all writes", lost[0])

    async def restore_alone_and_lose_all_disks(self) -> None:
        """Restore one node alongside its cluster. Wipe all nodes but one, then that one, and restore."""
        cluster = self._cluster
        last = self._rng.choice(sorted(cluster.names)[1:])  # only the first name can found
        wiped = [name for name in cluster.names if name != last]
        restored = self._rng.choice([name for name in wiped if name != cluster.leader()])
        backups: list[bytes] = []
        await self._save_snapshot(last, backups.append)
        await self._issue_tokens([last])
        cluster.wipe(restored)
        await self._sim.start(restored, partial(self._restore_command, [restored], backups[0], 0)).done.wait()
        await self._check_no_start("a backup waits alongside its cluster", [restored])
        for name in cluster.names:
            self._inject("kill", name)
        await self._check_no_start("a backup waits alongside its cluster", [restored])

        for name in wiped:
            cluster.wipe(name)
        await self._check_no_start("no founding without a silent node", wiped)
        cluster.start_one(last)
        await self._check_no_start("no founding alongside a node with data", wiped)
        cluster.wipe(last)
        await self._check_no_start("no founding by a node that has seen a cluster", cluster.names)

        for name in cluster.names:
            self._inject("kill", name)
        incarnation_ids = []
        for _ in range(2):  # a fixed increase would repeat the tokens of the first restore
            await self._restore_node(restored, backups[0])
            await self._check_tokens("tokens rise across a restore", restored)
            await self._issue_tokens([restored])
            incarnation_ids.append(self._machine_of(restored).incarnation.id)
        first, second = incarnation_ids
        if first and first == second:  # their cluster ID and member ID are equal too
            detail = f"both restores have the incarnation {first:x}"
            await self._fail_promise("each restore has a new incarnation", detail, restored, _MEMBERSHIP)

    async def _restore_node(self, name: str, backup: bytes) -> None:
        """Make a backup a node's only data, and wait until it serves. Its first start may lose power."""
        self._cluster.wipe(name)
        token = RestoreOptions().initial_cluster_token  # as documented, so that the cluster keeps its ID
        command = partial(self._restore_command, [name], backup, 0, cluster_token=token)
        await self._sim.start(name, command).done.wait()
        with self._injecting("crash-at-disk", name, amount=self._rng.randint(1, 60)):
            self._cluster.start_one(name)
            await self._sim.sleep(_DECISION_SECONDS)
        await self._check_data("a backup has all earlier writes", name)

    async def _check_no_start(self, promise: str, names: Sequence[str]) -> None:
        """Start these nodes unless they run, and check that none of them takes part in Raft."""
        earlier = dict(self._cluster.registered)
        for name in names:
            if not self._sim.running(name):
                self._cluster.start_one(name)
        await self._sim.sleep(_DECISION_SECONDS)
        for name in names:
            if self._cluster.registered.get(name) is not earlier.get(name):
                await self._fail_promise(promise, "it has started as a member", name, _MEMBERSHIP)

    # -- membership -------------------------------------------------------------------------------

    async def _add_member(self, *, learner: bool) -> str:
        """Add a member on a new host, wait for it, and return its name. A learner has ``--auto-promote``."""
        cluster = self._cluster
        peers = cluster.names
        name = next(f"n{number}" for number in itertools.count(1) if f"n{number}" not in self._sim.hosts)
        url = cluster.peer_url(name)

        async def add() -> None:
            if not any(url in member.peer_urls for member in await db.members()):
                await db.add_member(url, learner=learner)

        async with Client(self._rpc_client(peers)) as db:
            await self._retry_until_success("a member is added", _HOST, add)
        if learner:
            cluster.options_of[name] = {"auto_promote": True, **_LEARNER_TIMING}
        cluster.join(name, peers)

        def has_joined() -> bool:
            # Before it has applied its own addition, a member does not know that it is a learner.
            replica = cluster.replicas.get(name)
            return replica is not None and any(member.name == name for member in replica.members())

        await self._wait_until("a new member joins", name, has_joined)
        return name

    async def _remove_member(self, name: str) -> None:
        member_id = self._cluster.replicas[name].member_id
        self._cluster.leave(name)

        async def remove() -> None:
            if any(member.id == member_id for member in await db.members()):
                await db.remove_member(member_id)

        async with Client(self._rpc_client(self._cluster.names)) as db:
            await self._retry_until_success("a member is removed", _HOST, remove)

    # -- data -------------------------------------------------------------------------------------

    async def _write_keys(self, names: Sequence[str]) -> None:
        """Write through these members concurrently. Return right after a response, with writes in flight."""
        attempt_numbers = itertools.count(1)
        last_attempt = self._rng.randint(1, 8)

        async def write(name: str) -> None:
            async with self._rpc_client([name]) as client:
                while True:
                    key = b"runbook/%d" % next(self._key_numbers)
                    with suppress(TercetError):  # the database may be full
                        response = await with_login(client, partial(client.put, key, key))
                        self._surviving_revisions[key] = response.header.revision
                    if next(attempt_numbers) >= last_attempt:
                        nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(write, name)

    async def _issue_tokens(self, names: Sequence[str]) -> None:
        """Use some revisions, as locks do for their fencing tokens. These writes need not survive."""
        await self._wait_until_serving(names)
        async with self._rpc_client(names) as client:
            for _ in range(3):
                with suppress(TercetError):  # the database may be full
                    response = await with_login(client, partial(client.put, _TOKEN_KEY, b""))
                    self._highest_token = max(self._highest_token, response.header.revision)

    async def _check_tokens(self, promise: str, name: str) -> None:
        """Check that the next token of a restored or recovered node exceeds all that were issued."""
        if not self._cluster.config(name).peers:
            return
        next_token = self._machine_of(name).revision + 1
        if next_token <= self._highest_token:
            detail = f"its next token is {next_token}, but the cluster has issued {self._highest_token}"
            await self._fail_promise(promise, detail, name, _STORAGE)

    async def _check_data(self, promise: str, name: str) -> None:
        """Wait until a member serves requests, and check that it has every key that must survive."""
        await self._wait_until_serving([name])
        revisions = _revisions_of(self._machine_of(name))
        for key, revision in self._surviving_revisions.items():
            if revisions.get(key) != revision:
                seen = f"has revision {revisions[key]}" if key in revisions else "is missing"
                detail = f"the key {key!r} was written at revision {revision}, but it {seen}"
                await self._fail_promise(promise, detail, name, ObjectId.key(key), _STORAGE)

    async def _wait_until_serving(self, names: Sequence[str]) -> None:
        """Wait until each member has served a write, which changes nothing."""
        for name in names:
            async with self._rpc_client([name]) as client:
                write = partial(with_login, client, partial(client.delete, _UNUSED_KEY))
                await self._retry_until_success("a member serves writes", name, write)

    def _machine_of(self, name: str) -> Machine:
        return self._cluster.replicas[name].machine

    def _rpc_client(self, names: Sequence[str]) -> RpcClient:
        urls = [self._cluster.client_url(name) for name in names]
        return open_client(self._sim.world_for(_HOST), urls, request_timeout=_REQUEST_SECONDS, login=LOGIN)

    # -- faults, waits and failures ---------------------------------------------------------------

    def _inject(self, kind: str, *targets: str, amount: int = 0) -> int:
        """Inject a fault. Return the number for ``Nemesis.end``, which is 0 if the fault did not apply."""
        return self._nemesis.begin(Fault(0, kind, targets=targets, amount=amount)) or 0

    @contextmanager
    def _injecting(self, kind: str, *targets: str, amount: int = 0) -> Iterator[None]:
        """Inject a fault while the body runs. A host that it has stopped restarts its program afterward."""
        number = self._inject(kind, *targets, amount=amount)
        yield
        self._nemesis.end(number)

    async def _retry_until_success(self, promise: str, host: str, call: Callable[[], Awaitable[T]]) -> T:
        """Repeat a call until it succeeds. The promise is broken if that takes too long."""
        problem = "no response"
        with self._sim.world_for(_HOST).clock.timeout(_STEP_SECONDS) as scope:
            while not scope.cancel_called:
                try:
                    return await call()
                except TercetError as error:
                    problem = str(error)
                await self._sim.sleep(_RETRY_SECONDS)
        await self._time_out(promise, f"not within {_STEP_SECONDS:g} s: {problem}", host)
        raise AssertionError("the procedure was not canceled")

    async def _wait_until(self, promise: str, host: str, condition: Callable[[], bool]) -> None:
        deadline = self._sim.now + _STEP_SECONDS
        while not condition():
            if self._sim.now > deadline:
                await self._time_out(promise, f"not within {_STEP_SECONDS:g} s", host)
            await self._sim.sleep(_POLL_SECONDS)

    async def _time_out(self, promise: str, detail: str, host: str) -> None:
        await self._fail_promise(promise, detail, host, _MEMBERSHIP, ObjectId.component(Component.PEERS))

    async def _fail_promise(self, promise: str, detail: str, host: str, *objects: ObjectId) -> None:
        """Record a broken promise, and end the procedure."""
        objects = objects or (ObjectId.client(_HOST), _MEMBERSHIP)
        self.violation = Violation(Checker.RUNBOOK, promise, detail, host, self._sim.now, objects=objects)
        self.scope.cancel()
        await trio.sleep_forever()


#: The procedures that need nodes with ``peers``. They include the mistakes that those must withstand.
PEERS_RUNBOOKS: Final = MappingProxyType({
    "stray-nodes": _Procedure.start_strays,
    "leave-and-join": _Procedure.leave_and_join,
    "lost-members-return": _Procedure.recover_and_meet_lost_members,
    "lost-disks": _Procedure.restore_alone_and_lose_all_disks,
})  # fmt: skip
#: All procedures, by the names that plans use.
RUNBOOKS: Final[Mapping[str, Callable[[_Procedure], Awaitable[None]]]] = MappingProxyType({
    **PEERS_RUNBOOKS,
    "recover": _Procedure.recover,
    "replace": _Procedure.replace,
    "restore": _Procedure.restore,
})  # fmt: skip


async def _recover_command(member: MemberConfig, world: World) -> None:
    """Take the steps of ``tercetutl recover``, which knows only the member's directories."""
    config = MemberConfig(data_dir=member.data_dir, wal_dir=member.wal_dir)
    with ExitStack() as resources:
        survey = await open_survivors(world, [config], resources)
        await survey.ask_peers(world, Dialer(world, None), config.request_timeout)
        survey.check()
        await survey.recover(world)


def _revisions_of(machine: Machine) -> dict[bytes, int]:
    """Return the revision of the last change of each key that has no lease."""
    records = machine.store.select(b"", None, machine.store.revision)
    return {record.key: record.mod_revision for record in records if not record.lease}


def _accounts_of(machine: Machine) -> object:
    return machine.auth.enabled, dict(machine.auth.users), dict(machine.auth.roles)
