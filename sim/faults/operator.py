"""A simulated operator: compaction, defragmentation, leader transfer, membership changes and auth.

These are modeled as fault kinds, so that campaigns can generate, shrink and report them. Each job is a
program on a separate host (op1, op2, ...) that uses the client API, so its requests may be rejected or have
an indeterminate outcome. A job that changes the cluster retries until it has restored it; ``busy`` lists the
unfinished jobs.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, Generic, NamedTuple, Protocol, TypeAlias, TypeVar

import trio

from tercet.core.errors import OutcomeUnknown, TercetError
from tercet.core.rpc_errors import ROLE_EXISTS, USER_EXISTS, RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.proto.auth_pb2 import Permission
from tercet.core.wire.services import METHODS
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.common.address import read_url
from tercet.net.common.tasks import in_background
from tercet.net.embed import embedded
from tercet.net.world import World

from ..cluster import Cluster
from ..world.world import SimWorld
from .fault_atlas import FaultAtlas, SimFaultAtlas
from .hosts import Hosts
from .kind import Fault


class _Credentials(NamedTuple):
    name: str
    password: str


#: Credentials of root, and of a user who may read and write ``k/``.
LOGIN: Final = _Credentials("root", "root's")
USER: Final = _Credentials("user", "user's")
_COMPACTION_SECONDS: Final = 0.1  # between two compactions
_POLL_SECONDS: Final = 0.1
_RETRY_SECONDS: Final = 0.3
_REJECTIONS_MAX: Final = 5  # before a job gives up a membership change
_REQUEST_SECONDS: Final = 2.0
_LATE_SECONDS: Final = 8.0  # after this, a member has abandoned any request that it has read
_STOP_SECONDS: Final = 2.0  # time for a removed member to exit by itself
_JOIN_SECONDS_MAX: Final = 3600.0  # longer than any run
_START_POLLS: Final = 10  # polls of a restarted member before moving on to the next
#: Configurations for rolling restarts, which must interoperate with the old one.
CONFIGURATIONS: Final[tuple[Mapping[str, Any], ...]] = (
    {"reported_version": "3.5.21", "downgrade_check_time": 1.0},
    {"snapshot_count": 10, "snapshot_catchup_entries": 2, "wal_segment_bytes": 8192},
    {"heartbeat_interval_ms": 50, "election_timeout_ms": 700, "pre_vote": False},
    {"initial_corrupt_check": True, "value_cache_bytes": 0, "strict_reconfig_check": False},
)
_TOKEN_ERRORS: Final = ("etcdserver: user name is empty", "etcdserver: invalid auth token")

Heal: TypeAlias = Callable[[], None]


class Job(NamedTuple):
    """The operator's work for one fault. Only one job that reconfigures or corrupts runs at a time."""

    run: Callable[[Operator[Any, Any], RpcClient, Task], Awaitable[None]]
    reconfigures: bool = False  # changes the membership
    corrupts: bool = False  # damages a disk, and then replaces its member
    needs_peers: bool = False
    on_rejected: Callable[[], None] = lambda: None  # it has given up its change of the membership


class Task:
    """One job: its fault, its targets and whether it has been asked to finish."""

    def __init__(
        self, fault: Fault, targets: tuple[str, ...] = (), on_rejected: Callable[[], None] = lambda: None
    ) -> None:
        self.fault = fault
        self.on_rejected = on_rejected  # see ``Job``
        self.targets = targets
        self.target = targets[0] if targets else ""
        self.ending = False  # the fault has been healed, so the job must restore the cluster and finish


class _MemberState(Protocol):
    @property
    def persisted_index(self) -> int: ...


class OperatedCluster(Protocol):
    """What the operator needs from a simulated or real cluster. See ``sim.cluster.Cluster``."""

    upgrading: bool

    @property
    def names(self) -> tuple[str, ...]: ...

    @property
    def endpoints(self) -> tuple[str, ...]: ...

    @property
    def replicas(self) -> Mapping[str, object]:
        """An object for each member that has started. A restart replaces the object."""

    @property
    def states(self) -> Mapping[str, _MemberState]: ...

    def leader(self) -> str | None: ...

    def client_url(self, name: str) -> str: ...

    def peer_url(self, name: str, *, moved: bool = False) -> str: ...

    def host_at(self, url: str) -> str: ...

    def start_one(self, name: str) -> object: ...

    def reconfigure(self, name: str, **fields: Any) -> None: ...

    def join(self, name: str, peers: Sequence[str]) -> None: ...

    def leave(self, name: str) -> None: ...

    def move(self, name: str) -> None: ...


HostsT = TypeVar("HostsT", bound=Hosts)
ClusterT = TypeVar("ClusterT", bound=OperatedCluster)


class Operator(Generic[HostsT, ClusterT]):
    """Runs administrative jobs against one cluster. Simulator-only jobs take a ``SimOperator``."""

    def __init__(self, sim: HostsT, cluster: ClusterT, atlas: FaultAtlas) -> None:
        self.sim = sim
        self.cluster = cluster
        self.compactions: list[tuple[int, int]] = []  # requested compactions: (virtual ns, revision)
        self._tasks: dict[str, Task] = {}  # by the host of the job
        self._last_member_number = len(cluster.names)
        self._indeterminate_adds: set[str] = set()  # members for which a MemberAdd got no response
        self._removed_ids: set[int] = set()
        self._reconfiguring_host: str | None = None  # host of the job that is changing membership
        self.atlas = atlas
        #: The cluster if its nodes have ``peers``, so that they join and leave by themselves.
        self._with_peers: Cluster | None = None
        if isinstance(cluster, Cluster) and cluster.peers:
            self._with_peers = cluster

    @property
    def busy(self) -> tuple[str, ...]:
        """The hosts of unfinished jobs."""
        return tuple(host for host in self._tasks if self.sim.running(host))

    @property
    def is_restoring(self) -> bool:
        """Whether a job is unfinished although its fault has ended."""
        return any(self._tasks[host].ending for host in self.busy)

    def stop(self) -> None:
        """Kill all jobs."""
        for host in self._tasks:
            self.sim.kill(host)

    def __call__(self, job: Job, fault: Fault, targets: tuple[str, ...]) -> Heal | None:
        """Start a fault's job and return a function that asks it to finish, or None if it does not apply."""
        lacks_peers = job.needs_peers and not self._with_peers
        if lacks_peers or not set(targets) <= set(self.cluster.names):
            return None
        host = f"op{len(self._tasks) + 1}"
        if job.reconfigures or job.corrupts:
            if self._would_lose_quorum(job, fault) or self._is_reconfiguring():
                return None
            self._reconfiguring_host = host
        task = self._tasks[host] = Task(fault, targets, job.on_rejected)
        self.sim.start(host, partial(self._work, job, task))

        def heal() -> None:
            task.ending = True

        return heal

    def _would_lose_quorum(self, job: Job, fault: Fault) -> bool:
        member_count = len(self.cluster.names)
        if job.corrupts or (job.run is Operator.replace and self._with_peers):
            return member_count < 3
        return job.run in (Operator.replace, Operator.leave) and member_count <= len(fault.targets)

    def _is_reconfiguring(self) -> bool:
        return self._reconfiguring_host is not None and self.sim.running(self._reconfiguring_host)

    async def _work(self, job: Job, task: Task, world: World) -> None:
        """Run a job with a client that tries the job's target first."""
        urls = self.cluster.endpoints
        if task.target in self.cluster.names:
            first = self.cluster.names.index(task.target)
            urls = urls[first:] + urls[:first]
        async with open_client(world, urls, request_timeout=_REQUEST_SECONDS, login=LOGIN) as client:
            await job.run(self, client, task)
        if self._with_peers and (job.reconfigures or job.corrupts):
            await self._wait_until_settled(self._with_peers)  # only then may the next job erase a disk

    async def _wait_until_settled(self, cluster: Cluster) -> None:
        while not cluster.is_settled():
            await self.sim.sleep(_POLL_SECONDS)

    # -- jobs -------------------------------------------------------------------------------------

    async def overload(self: SimOperator, client: RpcClient, task: Task) -> None:
        """Leave the target no room for proposals, until the fault ends or the member restarts."""
        replica = self.cluster.replicas.get(task.target)
        if replica is None:
            return
        usual_limit = replica.limits.waiting_bytes
        if usual_limit < 0:  # another overload is active, and will restore the limit
            return
        replica.limits.waiting_bytes = -1  # even an empty queue exceeds this
        try:
            while not task.ending:
                await client.world.clock.sleep(_POLL_SECONDS)
        finally:
            replica.limits.waiting_bytes = usual_limit

    async def shut_down(self: SimOperator, client: RpcClient, task: Task) -> None:
        """Stop a member gracefully, and start it again once it has exited."""
        host = self.sim.host(task.target)
        process = host.process
        if process is None or not self.sim.running(task.target):
            return
        # Repeat the signal, because it has no effect before the member's program runs.
        while process.alive:
            if not host.paused:  # a paused process handles no signal
                self.cluster.shut_down(task.target)
            await client.world.clock.sleep(_POLL_SECONDS)
        if task.target in self.cluster.names:
            self.sim.restart(task.target)

    async def compact(self, client: RpcClient, task: Task) -> None:
        """Compact repeatedly, retaining ``amount`` revisions. Every second compaction is physical."""
        physical = False
        while not task.ending:
            try:
                response = await with_login(client, lambda: client.get(b"\0", limit=1))
                revision = response.header.revision - task.fault.amount
                if revision > 1:
                    # Record it before the request, because the compaction may take effect without a response.
                    self.compactions.append((self.sim.engine.now, revision))
                    await with_login(client, partial(client.compact, revision, physical=physical))
                physical = not physical
            except TercetError:
                pass
            await client.world.clock.sleep(_COMPACTION_SECONDS)

    async def defragment(self, client: RpcClient, task: Task) -> None:
        """Defragment one member, once."""
        url = self.cluster.client_url(task.target)
        async with open_client(client.world, (url,), request_timeout=_REQUEST_SECONDS, login=LOGIN) as member:
            await _try_call(member, "Maintenance/Defragment", rpc.DefragmentRequest())

    async def move_leader(self, client: RpcClient, task: Task) -> None:
        """Ask the current leader to transfer leadership to the target."""
        leader = self.cluster.leader()
        if leader is None or leader not in self.cluster.names:
            return
        url = self.cluster.client_url(leader)
        try:
            ids = await self._fetch_member_ids(client)
        except TercetError:
            return
        request = rpc.MoveLeaderRequest(targetID=ids.get(task.target, 0))
        async with open_client(client.world, (url,), request_timeout=_REQUEST_SECONDS, login=LOGIN) as member:
            await _try_call(member, "Maintenance/MoveLeader", request)

    async def grow(self, client: RpcClient, task: Task) -> None:
        """Add a member, and remove it when the fault ends.

        It joins as a learner unless ``amount`` is 0, and is promoted if ``amount`` is 1.
        """
        name = self._new_name()
        earlier_members = self.cluster.names
        # The list of a sole member would be no majority of two voters.
        if self._with_peers and task.fault.amount == 1 and len(earlier_members) > 1:
            await self._join_and_leave(self._with_peers, name, task)
            return
        if not await self._add_member(client, name, learner=task.fault.amount > 0):
            task.on_rejected()
            return
        while not task.ending:
            if task.fault.amount == 1:
                await self._promote(client, name)
            await client.world.clock.sleep(_RETRY_SECONDS)
        # After the removal, a late MemberAdd would add a voter that never starts.
        if name in self._indeterminate_adds:
            await self._wait_for_late_requests(client.world, earlier_members)
        await self._remove_member(client, name, give_up=False)
        self.cluster.leave(name)
        await client.world.clock.sleep(_STOP_SECONDS)
        # If only one voter remains, leave this member running. If the response was lost, that voter may not
        # have saved the removal, and would then need this member for its quorum.
        if len(self.cluster.names) > 1:
            self.sim.kill(name)

    async def _join_and_leave(self, cluster: Cluster, name: str, task: Task) -> None:
        cluster.peers += (name,)
        cluster.join(name, cluster.names)
        await self._wait_until_settled(cluster)
        while not task.ending:
            await self.sim.sleep(_POLL_SECONDS)
        await cluster.depart(name)
        cluster.leave(name)

    async def leave(self: SimOperator, client: RpcClient, task: Task) -> None:
        """Let members with ``peers`` leave together, and join again with empty disks."""
        await self.cluster.depart(*task.targets)
        for name in task.targets:
            self.cluster.wipe(name)
            self.cluster.start_one(name)

    async def replace(self, client: RpcClient, task: Task) -> None:
        """Remove a member and add a new one on a new host. With ``peers``, start it empty at a new URL."""
        if self._with_peers:
            self.cluster.move(task.target)
            await self.wipe(client, task)
            return
        if not await self._remove_member(client, task.target, give_up=True):
            task.on_rejected()
            return
        self.cluster.leave(task.target)
        added = False
        while not added:
            added = await self._add_member(client, self._new_name(), learner=False)

    async def run_second_node(self: SimOperator, client: RpcClient, task: Task) -> None:
        """Let an empty node on this host try to replace the target, until the fault ends."""
        peers = {name: read_url(self.cluster.peer_url(name)).authority for name in self.cluster.peers}
        peers[task.target] = client.world.name

        async def run_node() -> None:
            async with embedded.member(task.target, peers=peers, timeout=_JOIN_SECONDS_MAX):
                await trio.sleep_forever()

        async with in_background(run_node):
            while not task.ending:
                await client.world.clock.sleep(_POLL_SECONDS)

    async def restart(self, client: RpcClient, task: Task) -> None:
        """Perform a rolling restart with new flags and peer URLs, waiting for each member to serve."""
        flags = CONFIGURATIONS[(task.fault.amount - 1) % len(CONFIGURATIONS)]
        self.cluster.upgrading = True
        # First give every member the upgraded state machines for its next start, whichever fault causes that
        # start. Their older classes may be unable to read what the upgraded ones write.
        for name in self.cluster.names:
            self.cluster.reconfigure(name)
        for name in self.cluster.names:
            await self._restart_member(client, name, flags)

    async def _restart_member(self, client: RpcClient, name: str, flags: Mapping[str, Any]) -> None:
        """Restart one member with these flags and its other peer URL. Wait a limited time for it to start."""
        old_node = self.cluster.replicas.get(name)
        self.cluster.reconfigure(name, **flags)
        await self._move_peer_url(client, name)
        self.sim.kill(name)
        if self.sim.host(name).in_service:
            self.cluster.start_one(name)
        for _ in range(_START_POLLS):
            await self.sim.sleep(_RETRY_SECONDS)
            has_restarted = self.cluster.replicas.get(name) is not old_node
            if has_restarted:
                return

    async def wipe(self, client: RpcClient, task: Task) -> None:
        """Wipe a member's disk, remove the member and add it back empty."""
        self.atlas.quarantine(task.target)
        await self._replace_with_empty_member(client, task.target)

    async def corrupt_wal(self, client: RpcClient, task: Task) -> None:
        """Corrupt a stopped member's WAL, check that the member detects it, and re-add it if needed."""
        self.atlas.quarantine(task.target)
        is_detected = await self.atlas.detects_corruption(task.target, task.fault.kind)
        if is_detected and task.fault.kind != "misread":  # after a misread, the stored data is intact
            await self._replace_with_empty_member(client, task.target)
        else:
            self.atlas.release()
            self.sim.restart(task.target)

    async def damage_row(self: SimOperator, client: RpcClient, task: Task) -> None:
        """Damage the backend of a running member with ``peers``, and wait until it has repaired itself."""
        assert isinstance(self.atlas, SimFaultAtlas)
        if self.atlas.repairs_itself(task.target):
            await self.atlas.damage_row(task.target, should_restart=lambda: task.ending)

    async def fail_verifications(self: SimOperator, client: RpcClient, task: Task) -> None:
        """Let all members with ``peers`` find damage that does not exist, until the fault ends."""
        assert isinstance(self.atlas, SimFaultAtlas)
        await self.atlas.fail_verifications(should_end=lambda: task.ending)

    async def lose_syncs(self: SimOperator, client: RpcClient, task: Task) -> None:
        """Make a member's disk ignore fsyncs for a while, then cut the power and re-add the member."""
        host = self.sim.host(task.target)
        host.in_service = False  # after a crash it must not restart without its acknowledged writes
        host.disk.lying = True
        while not task.ending and self.sim.running(task.target):
            await self.sim.sleep(_POLL_SECONDS)
        host.disk.lying = False
        await self.wipe(client, task)

    async def _replace_with_empty_member(self, client: RpcClient, name: str) -> None:
        """Replace a member with one that has an empty disk, and wait for it to catch up."""
        if self._with_peers:
            self._with_peers.wipe(name)
            self.atlas.release()
            self.cluster.start_one(name)
            return
        self.sim.crash(name)
        self.sim.host(name).disk.wipe()
        await self._remove_member(client, name, give_up=False)
        self.cluster.leave(name)
        catch_up_index = max(state.persisted_index for state in self.cluster.states.values())
        added = False
        while not added:
            added = await self._add_member(client, name, learner=False)
        self.atlas.release()
        # The next disk may be damaged once this job ends. By then, the member must have all entries again.
        while name not in self.cluster.states or self.cluster.states[name].persisted_index < catch_up_index:
            await self.sim.sleep(_RETRY_SECONDS)

    async def authenticate(self, client: RpcClient, task: Task) -> None:
        """Create users and enable authentication. Disable it when the fault ends."""
        while not await _make_users(client) and not task.ending:
            client.rotate()
            await client.world.clock.sleep(_RETRY_SECONDS)
        has_enable_failed = await _retry_call(
            client, "Auth/AuthEnable", rpc.AuthEnableRequest(), should_stop=lambda: task.ending
        )
        while not task.ending:
            await client.world.clock.sleep(_RETRY_SECONDS)
        await _retry_call(client, "Auth/AuthDisable", rpc.AuthDisableRequest())
        if has_enable_failed:  # an AuthEnable that got no response may still be in flight
            await self._wait_for_late_requests(client.world, self.cluster.names)
            await _retry_call(client, "Auth/AuthDisable", rpc.AuthDisableRequest())

    async def _wait_for_late_requests(self, world: World, names: tuple[str, ...]) -> None:
        """Wait until no request that was sent earlier to one of ``names`` can still take effect.

        A request can wait in the socket buffer of a paused or starting member for any length of time. Its
        timeout starts only when the member reads it, so first wait for a response from each member.
        """
        for name in names:
            url = self.cluster.client_url(name)
            async with open_client(world, (url,), request_timeout=_REQUEST_SECONDS) as client:
                while name in self.cluster.names and not await _responds(client):
                    await world.clock.sleep(_RETRY_SECONDS)
        await world.clock.sleep(_LATE_SECONDS)

    # -- members ----------------------------------------------------------------------------------

    def _new_name(self) -> str:
        self._last_member_number += 1
        return f"n{self._last_member_number}"

    async def _add_member(self, client: RpcClient, name: str, *, learner: bool) -> bool:
        """Add and start a member. Return False if the cluster rejects the change."""
        request = rpc.MemberAddRequest(peerURLs=[self.cluster.peer_url(name)], isLearner=learner)

        async def is_added() -> bool:
            self._indeterminate_adds.add(name)  # this is called only after an attempt without a response
            return name in await self._fetch_member_ids(client)

        if not await _change_membership(client, "Cluster/MemberAdd", request, is_added, give_up=True):
            return False
        self.cluster.join(name, tuple(await self._fetch_member_hosts(client)))
        return True

    async def _remove_member(self, client: RpcClient, name: str, *, give_up: bool) -> bool:
        """Remove a member, and return whether it was removed.

        Args:
            give_up: Return False if the first request for the member list fails, or if the cluster keeps
                rejecting the removal. Otherwise retry until the member is removed.
        """
        member_id = None
        try:
            ids = await self._fetch_member_ids(client)
            member_id = ids.get(name)
        except TercetError:
            if give_up:
                return False
        while member_id is None:  # it exists, but a lagging member may not know it yet
            await client.world.clock.sleep(_RETRY_SECONDS)
            client.rotate()
            with suppress(TercetError):
                ids = await self._fetch_member_ids(client)
                member_id = ids.get(name)

        async def is_removed() -> bool:
            # A lagging member that has yet to apply the addition does not list the member either.
            members = await with_login(client, partial(client.members, linearizable=True))
            return all(member.id != member_id for member in members)

        request = rpc.MemberRemoveRequest(ID=member_id)
        if not await _change_membership(client, "Cluster/MemberRemove", request, is_removed, give_up=give_up):
            return False
        self._removed_ids.add(member_id)
        return True

    async def _move_peer_url(self, client: RpcClient, name: str) -> None:
        """Update a member to its other peer URL.

        Skip this while any member has yet to start, because it would attribute the new URL to another member.
        """
        have_all_started = all(member in self.cluster.replicas for member in self.cluster.names)
        if not have_all_started:
            return
        try:
            ids = await self._fetch_member_ids(client)
        except TercetError:
            return
        url = self.cluster.peer_url(name, moved=True)

        async def is_updated() -> bool:
            members = await with_login(client, client.members)
            return any(url in member.peer_urls for member in members)

        request = rpc.MemberUpdateRequest(ID=ids.get(name, 0), peerURLs=[url])
        if await _change_membership(client, "Cluster/MemberUpdate", request, is_updated, give_up=True):
            self.cluster.move(name)

    async def _promote(self, client: RpcClient, name: str) -> None:
        """Try once to promote a member, if it is still a learner."""
        try:
            members = await with_login(client, client.members)
        except TercetError:
            return
        for member in members:
            if member.is_learner and self.cluster.host_at(member.peer_urls[0]) == name:
                await _try_call(client, "Cluster/MemberPromote", rpc.MemberPromoteRequest(ID=member.id))

    async def _fetch_member_ids(self, client: RpcClient) -> dict[str, int]:
        """Return member IDs by host, without the members that the operator has removed.

        A lagging member may still list one of those on a host that now gets a new member. The read cannot be
        linearizable, because the quorum may need an added member that the operator has yet to start.
        """
        members = await with_login(client, client.members)
        return {
            self.cluster.host_at(member.peer_urls[0]): member.id
            for member in members
            if member.id not in self._removed_ids
        }

    async def _fetch_member_hosts(self, client: RpcClient) -> list[str]:
        """Return the hosts of all members. Retry until a member responds."""
        while True:
            try:
                return list(await self._fetch_member_ids(client))
            except TercetError:
                await client.world.clock.sleep(_RETRY_SECONDS)


SimOperator: TypeAlias = Operator[SimWorld, Cluster]


async def call_unary(client: RpcClient, method: str, request: Any) -> Any:
    """Make a unary call, e.g. ``Auth/UserAdd``, and log in if authentication turns out to be enabled."""
    path = f"/etcdserverpb.{method}"
    return await with_login(client, lambda: client.call(path, request, METHODS[path].response.FromString))


async def with_login(client: RpcClient, call: Callable[[], Awaitable[Any]]) -> Any:
    """Make a call. If it fails for lack of a valid token, log in and retry once."""
    try:
        return await call()
    except RpcError as error:
        if error.message not in _TOKEN_ERRORS:
            raise
    await client.log_in()
    return await call()


async def _try_call(client: RpcClient, method: str, request: Any) -> bool:
    """Make a call once, and return whether it has succeeded."""
    try:
        await call_unary(client, method, request)
    except TercetError:
        return False
    return True


async def _responds(client: RpcClient) -> bool:
    """Return whether the client's member responds, even if with an error."""
    try:
        await call_unary(client, "Maintenance/Status", rpc.StatusRequest())
    except TercetError as error:
        return isinstance(error, RpcError)
    return True


async def _retry_call(
    client: RpcClient, method: str, request: Any, should_stop: Callable[[], bool] = lambda: False
) -> bool:
    """Retry a call until it succeeds or ``should_stop()`` is true. Return whether any attempt failed."""
    has_failed_attempt = False
    while not await _try_call(client, method, request):
        has_failed_attempt = True
        if should_stop():
            break
        client.rotate()
        await client.world.clock.sleep(_RETRY_SECONDS)
    return has_failed_attempt


async def _change_membership(
    client: RpcClient, method: str, request: Any, is_applied: Callable[[], Awaitable[bool]], *, give_up: bool
) -> bool:
    """Retry a membership change until its outcome is known. Return False if it definitely did not happen.

    Args:
        is_applied: Returns whether an earlier attempt has taken effect.
        give_up: Stop after ``_REJECTIONS_MAX`` rejections, unless an attempt got no response.
    """
    rejections = 0
    has_unknown_outcome = False  # an attempt got no response, and may have taken effect
    while True:
        # The cluster also rejects a change that has already taken effect. Without ``give_up``, only this
        # check can then end the loop.
        needs_check = has_unknown_outcome or (rejections > 0 and not give_up)
        try:
            if needs_check and await is_applied():
                return True
            await call_unary(client, method, request)
            return True
        except OutcomeUnknown:
            has_unknown_outcome = True
        except TercetError:
            rejections += 1
            if give_up and not has_unknown_outcome and rejections >= _REJECTIONS_MAX:
                return False
        client.rotate()
        await client.world.clock.sleep(_RETRY_SECONDS)


async def _make_users(client: RpcClient) -> bool:
    """Create root and a user who may read and write ``k/``, unless they exist. Return False on failure."""
    permission = Permission(permType=Permission.READWRITE, key=b"k/", range_end=b"k0")
    requests = (
        ("UserAdd", rpc.AuthUserAddRequest(name=LOGIN.name, password=LOGIN.password)),
        ("UserAdd", rpc.AuthUserAddRequest(name=USER.name, password=USER.password)),
        ("RoleAdd", rpc.AuthRoleAddRequest(name="root")),
        ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user=LOGIN.name, role="root")),
        ("RoleAdd", rpc.AuthRoleAddRequest(name="keys")),
        ("RoleGrantPermission", rpc.AuthRoleGrantPermissionRequest(name="keys", perm=permission)),
        ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user=USER.name, role="keys")),
    )
    for method, request in requests:
        try:
            await call_unary(client, f"Auth/{method}", request)
        except TercetError as error:
            if error not in (USER_EXISTS, ROLE_EXISTS):
                return False
    return True
