"""A cluster of unmodified members, and its clients, in a simulated world.

Every call of ``net.member.run_member`` registers here as a ``SimMember``, whatever its caller. The cluster
itself starts the *standalone* members, each on a separate host (n1, n2, ...). A test's programs start the
*embedded* ones. The probe's step hook exposes the Raft state; fault injectors use it to find the leader, and
trace recorders and checkers subscribe to it.

A standalone member with ``peers`` starts through ``tercet.member``, as in a program that does nothing else.
"""

from __future__ import annotations

import dataclasses
import random
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from math import inf
from types import MappingProxyType
from typing import Any, Final

import trio

from tercet.core.errors import TercetError
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Role
from tercet.core.trace import Raised
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.common.address import read_url
from tercet.net.common.exception_groups import only_leaf
from tercet.net.common.request_memory import RequestMemory
from tercet.net.common.response_memory import ResponseMemory
from tercet.net.common.tasks import in_background
from tercet.net.common.work_budget import WorkBudget
from tercet.net.config.member_config import MemberConfig, member_id
from tercet.net.embed import embedded
from tercet.net.embed.options import MemberOptions
from tercet.net.member import RunningMember, run_member
from tercet.net.membership.bootstrap import BootstrapError
from tercet.net.membership.exclusion import MemberRemoved
from tercet.net.replica.replica import Replica
from tercet.net.server.parts import MemberParts
from tercet.net.server.services import Services
from tercet.net.startup.recovery import BootstrapResult, RecoveredState
from tercet.net.telemetry.trace_writer import with_step_hook
from tercet.net.world import World

from .engine.seeds import stream
from .world.connection import Endpoint
from .world.host import CURRENT_PROCESS
from .world.probe import SimProbe
from .world.world import Program, SimWorld

#: Peer ports: the initial one, and the one used after a peer URL update.
PEER_PORTS: Final = (2380, 2381)
#: Knobs set in every run, so that it compacts its log, sends snapshots and reads values from disk.
MEMBER_KNOBS: Final[Mapping[str, tuple[int, ...]]] = MappingProxyType({
    "wal_segment_bytes": (16_384, 65_536, 262_144, 1_048_576),
    "snapshot_count": (20, 50, 100, 300, 10_000),
    "snapshot_catchup_entries": (3, 20, 50),
    "value_cache_bytes": (4_096,),
    "compaction_batch_limit": (2, 20, 1_000),
})  # fmt: skip


#: Called after every step of every member with (name, event, effects, new state). A start has the event None.
StepListener = Callable[[str, object, object, RaftState], None]
#: Whether the current task does the work of a member, and not that of the program which embeds it.
IS_IN_MEMBER: Final[ContextVar[bool]] = ContextVar("is in a member", default=False)
#: The ``MemberConfig`` fields that replace those of the current task's ``tercet.member``. Many have no flag.
_SETTINGS: Final[ContextVar[Mapping[str, Any]]] = ContextVar("settings", default=MappingProxyType({}))

#: Probability of strict_reconfig_check, which rejects membership changes in a cluster's first 4 s or while it
#: is unhealthy.
_STRICT_RATE = 0.2
_LEASE_READ_RATE = 0.5  # probability of lease-based reads, which tolerate all simulated clock faults
_CLIENT_PORT = 2379
_JOIN_SECONDS = 0.5  # delay between attempts to join or to leave
_POLL_SECONDS = 0.05
_KEY_FILE = "/keys/tokens"
#: A value for ``MemberConfig.auth_token`` that enables JWTs. The signing key is installed on every member.
SIGNED_TOKENS = f"jwt,sign-method=HS256,priv-key={_KEY_FILE},ttl=2s"


def member_names(size: int) -> tuple[str, ...]:
    """Return the host names of a cluster of ``size`` members."""
    return tuple(f"n{number}" for number in range(1, size + 1))


def _choose_knobs(rng: random.Random) -> dict[str, int]:
    """Return a value for each of ``MEMBER_KNOBS``. A knob with a single value draws no random number."""
    return {
        knob: rng.choice(values) if len(values) > 1 else values[0] for knob, values in MEMBER_KNOBS.items()
    }


class Cluster:
    """A cluster of ``size`` members (0 to 9) in ``sim``. ``sim.simulation`` creates it, with its checkers.

    Args:
        sim: The world, which may already be running.
        listeners: Called after every step. They must not modify anything.
        options: ``MemberConfig`` fields for all members, e.g. ``snapshot_count``.
        upgrade: Additional fields for members that start after ``upgrading`` is set.
    """

    def __init__(
        self,
        sim: SimWorld,
        size: int,
        *,
        listeners: tuple[StepListener, ...] = (),
        options: Mapping[str, Any] | None = None,
        upgrade: Mapping[str, Any] | None = None,
    ) -> None:
        """Create the hosts, and choose the members' knobs from the seed. ``start`` starts the members."""
        if not 0 <= size <= 9:
            raise ValueError(f"need 0 <= size <= 9, got {size}")
        self.sim = sim
        self.names = member_names(size)  # of the standalone members
        self._founders = self.names  # the others join an existing cluster
        self.states: dict[str, RaftState] = {}
        self.replicas: dict[str, Replica] = {}  # latest process, by ``SimMember.name``
        self.members: dict[str, RunningMember] = {}  # likewise
        self.parts: dict[str, MemberParts] = {}  # likewise
        self.services: dict[str, Services] = {}  # of that process
        #: The latest start of each member that has recovered its data, by name.
        self.registered: dict[str, SimMember] = {}
        #: Called with each such member before its first step.
        self.on_registered: list[Callable[[SimMember], None]] = [self._remember_name]
        self._started_names: dict[int, str] = {}  # of all members that have ever started, by ID
        #: Like ``listeners``, but also called for a step that has raised, and after ``stop_observing``.
        self.recorders: list[StepListener] = []
        #: The hosts and the ports on which members have been configured to listen.
        self.client_ports: set[tuple[str, int]] = set()
        self.peer_ports: set[tuple[str, int]] = set()
        self.steps = 0
        #: Called after every step. A change applies to the members that start afterward.
        self.listeners = listeners
        self.is_observed = True
        self._rng = stream(sim.seed, "cluster")
        self._options = {
            **_choose_knobs(self._rng),
            "strict_reconfig_check": self._rng.random() < _STRICT_RATE,
            "read_only_lease": self._rng.random() < _LEASE_READ_RATE,
            **(options or {}),
        }
        self.upgrading = False
        #: The hosts in ``--peers`` of each member that starts from now on. Other hosts have etcd's flags.
        self.peers: tuple[str, ...] = ()
        #: By member ID: since when it may be removed, because it leaves or has lost its data.
        self.removable: dict[int, float] = {}
        #: By the ID of a damaged member: the highest commit index when it was damaged.
        self.damaged_at_index: dict[int, int] = {}
        self._leaving: set[str] = set()
        self._upgrade = upgrade or {}
        #: Per-member ``MemberConfig`` overrides that apply from the next start, as after an upgrade.
        self.options_of: dict[str, Mapping[str, Any]] = {}
        #: Returns further ``MemberConfig`` fields for one start of a member. ``options_of`` overrides them.
        self.vary: Callable[[MemberConfig, random.Random], Mapping[str, Any]] | None = None
        self._starts: Counter[str] = Counter()  # the calls of ``vary``, by host
        self._shutdowns: dict[str, trio.CancelScope] = {}  # of the latest process, by host
        self._moved: set[str] = set()  # members that listen on the second of ``PEER_PORTS``
        self._initial_clusters = dict.fromkeys(self.names, self.names)  # each member's initial cluster
        for name in self.names:
            sim.host(name)
        sim.observe_member = self._observe

    @property
    def hosts(self) -> tuple[str, ...]:
        """The hosts of the standalone members, and then those on which an embedded one has started."""
        embedding_hosts = {member.host.name for member in self.registered.values() if member.is_embedded}
        return (*self.names, *sorted(embedding_hosts))

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The client URLs of all members."""
        return tuple(self.client_url(name) for name in self.names)

    @property
    def has_other_clients(self) -> bool:
        """Whether a client other than Tercet's may have sent a request. The checkers do not see its calls."""
        return any(port in self.sim.network.socket_api_ports for _, port in self.client_ports)

    @staticmethod
    def client_url(name: str) -> str:
        """Return the client URL of the member on a host."""
        return f"http://{name}:{_CLIENT_PORT}"

    def peer_url(self, name: str, *, moved: bool = False) -> str:
        """Return a member's peer URL or, with ``moved``, the URL after its next move."""
        first_port, second_port = PEER_PORTS
        has_second_port = name in self._moved
        if moved:
            has_second_port = not has_second_port
        return f"http://{name}:{second_port if has_second_port else first_port}"

    def move(self, name: str) -> None:
        """Switch a member to its other peer URL from its next start, to match a membership update."""
        self._moved ^= {name}

    @staticmethod
    def host_at(url: str) -> str:
        """Return the host name in a member's URL."""
        return url.split("/")[2].split(":")[0]

    def member_ids(self) -> dict[int, str]:
        """Return the members' names by ID. With etcd's flags, an ID is known before the first start."""
        initial = {}
        for name in self.names:
            if name not in self.replicas and name not in self.peers:
                config = self.config(name)
                initial[member_id(config.initial_advertise_peer_urls, config.initial_cluster_token)] = name
        return initial | {replica.member_id: name for name, replica in self.replicas.items()}

    def known_names(self) -> dict[int, str]:
        """Like ``member_ids``, but include former members, and those that have not started yet."""
        names = self.member_ids()
        for replica in self.replicas.values():
            for member in replica.members():
                names[member.id] = member.name or self.host_at(member.peer_urls[0])
        return names | self._started_names

    def _remember_name(self, member: SimMember) -> None:
        self._started_names[member.member_id] = member.name

    def config(self, name: str) -> MemberConfig:
        """Return a member's configuration."""
        return MemberConfig(
            name=name,
            data_dir="/data",
            listen_client_urls=(f"http://0.0.0.0:{_CLIENT_PORT}",),
            advertise_client_urls=(self.client_url(name),),
            **self._peer_url_fields(name),
            log_level="warn",
            seed=stream(self.sim.seed, "member", name).getrandbits(63),
            **{
                "initial_cluster_state": "new" if name in self._founders else "existing",
                "clock_check_time": 0.0,  # it only logs, and the clock faults are known
                **self._options,
                **(self._upgrade if self.upgrading else {}),
                **self.options_of.get(name, {}),
            },
        )

    def _peer_url_fields(self, name: str) -> dict[str, Any]:
        """Return the configuration fields that contain peer URLs."""
        url = self.peer_url(name)
        peers = self.peers if name in self.peers else ()
        return {
            "listen_peer_urls": (url.replace(name, "0.0.0.0"),),
            "initial_advertise_peer_urls": (url,),
            "initial_cluster": {
                other: (self.peer_url(other),) for other in peers or self._initial_clusters[name]
            },
            "peers": {other: self.peer_url(other) for other in peers},
        }

    def reconfigure(self, name: str, **fields: Any) -> None:
        """Change ``MemberConfig`` fields of a member from its next start, also one after a fault."""
        self.options_of[name] = {**self.options_of.get(name, {}), **fields}
        self.sim.programs[name] = self._program(name)

    def start(self) -> None:
        """Start every member."""
        for name in self.names:
            self.start_one(name)

    def start_one(self, name: str) -> None:
        """Start a stopped member, as soon as no outage of its host prevents that."""
        host = self.sim.host(name)
        if host.may_start:
            self.sim.start(name, self._program(name))
        else:
            self.sim.programs[name] = self._program(name)
            host.is_restart_due = True

    def shut_down(self, name: str) -> None:
        """Begin the graceful shutdown of a member, as SIGTERM does. No effect before its program runs."""
        if name in self._shutdowns:
            self._shutdowns[name].cancel()

    def join(self, name: str, peers: Sequence[str]) -> None:
        """Start a member on a new host after a client has added it to the cluster.

        Args:
            name: The new host.
            peers: The current members, excluding ``name``.
        """
        self._initial_clusters[name] = (*peers, name)
        self.names = (*self.names, name)
        self.states.pop(name, None)
        self.start_one(name)

    def leave(self, name: str) -> None:
        """Stop tracking a removed member. It is expected to exit by itself."""
        self.names = tuple(other for other in self.names if other != name)
        self._founders = tuple(other for other in self._founders if other != name)
        self.peers = tuple(other for other in self.peers if other != name)
        if name in self.registered:  # an operator's removal need not keep the quorum
            self.removable[self.registered[name].member_id] = -inf

    def allow_removal(self, name: str) -> None:
        """Record that the member on a host is about to leave, or to lose its data."""
        self.removable.setdefault(self.registered[name].member_id, self.sim.now)

    def allow_repair(self, name: str) -> None:
        """Record that the data of the member on a host was damaged."""
        self.allow_removal(name)
        commit_index = max(member.state.commit_index for member in self.main_members())
        self.damaged_at_index[self.registered[name].member_id] = commit_index

    def forbid_removal(self, name: str) -> None:
        """Undo ``allow_repair`` for a member that has done without a replacement."""
        member_id = self.registered[name].member_id
        del self.removable[member_id]
        del self.damaged_at_index[member_id]

    def wipe(self, name: str) -> None:
        """Cut a member's power, and erase its disk. With ``peers``, its next start replaces it."""
        self.allow_removal(name)
        self.sim.crash(name)
        self.sim.host(name).disk.wipe()

    async def depart(self, *names: str) -> None:
        """Let members with ``peers`` leave, as with ``Client.leave``. They retry until they have left."""
        for name in names:
            self.allow_removal(name)
        self._leaving.update(names)
        while self._leaving.intersection(names):
            await self.sim.sleep(_POLL_SECONDS)

    def is_settled(self) -> bool:
        """Return whether the hosts in ``peers`` are the voters, and each has saved that and become ready."""
        starts = [self.registered.get(name) for name in self.peers]
        voters = {start.member_id for start in starts if start is not None} - self.removable.keys()
        return all(
            start is not None
            and start.is_ready
            and start.member_id in voters
            and set(start.state.configuration.voters) == voters
            and self.parts[start.name].committer.meta.index >= self.replicas[start.name].members_index
            for start in starts
        )

    def stop_observing(self) -> None:
        """Call no listener from now on, also for the members that run."""
        self.is_observed = False

    def main_members(self) -> list[SimMember]:
        """Return the members of one cluster: the standalone ones, or else that of the first running host."""
        members = sorted(self.registered.values(), key=lambda member: member.host.index)
        if self.names:
            candidates = [member for member in members if member.name in self.names]
        else:
            candidates = [member for member in members if member.is_running][:1]
        cluster_ids = {member.cluster_id for member in candidates}
        return [member for member in members if member.cluster_id in cluster_ids]

    def leader(self) -> str | None:
        """Return the host of the running leader in the highest term among ``main_members``, or None."""
        leaders = [member for member in self.main_members() if member.is_leader]
        return max(leaders, key=lambda member: member.state.current_term).host.name if leaders else None

    def needs_snapshot(self, name: str) -> bool:
        """Return whether a member needs a snapshot because the leader has compacted the entries it lacks."""
        leader = self.leader()
        state = self.states.get(name)
        if leader not in self.states or state is None:
            return False
        return self.states[leader].log.base_index > state.log.last_index

    def client(self, host: str, endpoints: tuple[str, ...] = (), request_timeout: float = 5.0) -> RpcClient:
        """Return a client for ``async with``. Open it in a program that runs on ``host``."""
        world = self.sim.world_for(host)
        return open_client(world, endpoints or self.endpoints, request_timeout=request_timeout)

    def _program(self, name: str) -> Program:
        """Return a member's program, with its current configuration. ``shut_down`` can cancel it."""
        base_config = self.config(name)

        async def program(world: World) -> None:
            self.states.pop(name, None)  # that of the previous process is outdated
            leave_on_request = partial(self._leave_on_request, name, world)
            with trio.CancelScope() as self._shutdowns[name]:
                async with in_background(leave_on_request) if name in self.peers else nullcontext():
                    await self._run_member(name, world, self._with_random_settings(world, base_config))
                    self._leaving.discard(name)  # the request of an earlier process has removed it

        return program

    async def _leave_on_request(self, name: str, world: World) -> None:
        while True:
            await world.clock.sleep(_JOIN_SECONDS)
            if name in self._leaving and self.registered[name].is_running and self.registered[name].is_ready:
                with suppress(TercetError):
                    await self.members[name].lifecycle.leave()
                    self._leaving.discard(name)
                    self.shut_down(name)

    async def _run_member(self, name: str, world: World, config: MemberConfig) -> None:
        """Run a member until it is removed. A joining member retries until it can fetch the membership."""
        if config.auth_token == SIGNED_TOKENS:
            world.disk.make_dirs(_KEY_FILE.rpartition("/")[0])
            world.disk.write_atomic(_KEY_FILE, b"known to all members, and to nobody else")

        while True:
            try:
                # Peer URLs may have changed since ``config`` was made.
                current_config = replace(config, **self._peer_url_fields(name))
                if current_config.peers:
                    return await _run_as_program(current_config)
                return await run_member(world, current_config)
            except MemberRemoved:
                return  # a real process exits with status 0
            except BootstrapError:
                # The other members may be unreachable for a while, so a joining member retries.
                # With ``peers``, so does one that has missed the update of its address in a rolling restart.
                if config.initial_cluster_state == "new" and not (self.peers and self.upgrading):
                    raise
            await world.clock.sleep(_JOIN_SECONDS)

    def _with_random_settings(self, world: World, config: MemberConfig) -> MemberConfig:
        """Return ``config`` with the settings that ``vary`` draws for this start, and log those settings."""
        if self.vary is None:
            return config
        name = config.name
        self._starts[name] += 1
        rng = stream(self.sim.seed, "settings", f"{name}/{self._starts[name]}")
        drawn = self.vary(config, rng)
        overridden = self.options_of.get(name, {})
        settings = {field: value for field, value in drawn.items() if field not in overridden}
        world.probe.log("info", "starting with its own settings", **settings)
        return replace(config, **settings)

    @contextmanager
    def _observe(self, world: World, config: MemberConfig) -> Iterator[SimMember]:
        """Implement ``World.observe_member``."""
        config = replace(config, **_SETTINGS.get())
        member = SimMember(self, world, config)
        self.client_ports.update((world.name, read_url(url).port) for url in config.listen_client_urls)
        self.peer_ports.update((world.name, read_url(url).port) for url in config.listen_peer_urls)
        IS_IN_MEMBER.set(True)
        try:
            yield member
        except Exception as error:
            # The program may catch the exception of a bug, or be restarted after it.
            is_bug = not isinstance(only_leaf(error), OSError | TercetError | ValueError)
            if is_bug and member.is_embedded and member.is_running:
                self.sim.failures.append((self.sim.engine.now, world.name, error))
            raise
        finally:
            member.has_stopped = True
            IS_IN_MEMBER.set(False)


async def _run_as_program(config: MemberConfig) -> None:
    """Like ``run_member``, but through ``tercet.member``, with its defaults for the unset fields."""
    defaults = MemberConfig()
    values = {field.name: getattr(config, field.name) for field in dataclasses.fields(config)}
    settings = {name: value for name, value in values.items() if value != getattr(defaults, name)}
    peers = {name: read_url(url).authority for name, url in config.peers.items()}
    flags: MemberOptions = {"data_dir": config.data_dir, "wal_dir": config.wal_dir}
    token = _SETTINGS.set(settings)
    try:
        async with embedded.member(config.name, peers=peers, **flags):
            await trio.sleep_forever()
    except embedded.MemberStopped as stopped:
        cause = stopped.__cause__  # None after its removal
    finally:
        _SETTINGS.reset(token)
    if cause is not None:
        raise cause


def port_of(server: Endpoint) -> tuple[str, int]:
    """Return the host and the port that have accepted a connection."""
    return server.process.host.name, int(server.address.rpartition(":")[2])


class SimMember:
    """One start of a member. It implements ``MemberObserver`` and ``trio.TaskStatus``."""

    # ``recovered`` sets these.
    name: str  # that of its host, followed by its data directory unless that is the host's first one
    cluster_id: int
    member_id: int
    incarnation_id: int  # 0 unless its data shows that one is committed
    start_count: int  # according to its data, from 1
    state: RaftState  # after its latest step

    def __init__(self, cluster: Cluster, world: World, config: MemberConfig) -> None:
        """Prepare the member's world. It is not registered yet."""
        self.host = cluster.sim.hosts[world.name]
        self.process = CURRENT_PROCESS.get()
        self.config = config
        self.is_embedded = world.name not in cluster._initial_clusters
        self.has_stopped = False
        self.replica: Replica | None = None  # once it listens
        #: Called after each of its steps.
        self.listeners = cluster.listeners
        #: Called once it listens, which is after its first steps.
        self.on_started: Callable[[RunningMember], None] = lambda running: None
        self._cluster = cluster
        self._core_task: trio.lowlevel.Task | None = None
        if self.is_embedded:
            # Each recovery reads a whole segment, which would take much of the CPU time of a run.
            segment_bytes = min(config.wal_segment_bytes, max(MEMBER_KNOBS["wal_segment_bytes"]))
            self.config = replace(config, wal_segment_bytes=segment_bytes)
            # As in production, the members of one process share no limits or metrics.
            world = replace(
                world,
                probe=SimProbe(self.process, cluster.sim.failures),
                budget=WorkBudget(world.clock.monotonic),
                request_memory=RequestMemory(),
                response_memory=ResponseMemory(),
            )
        self.world = replace(world, probe=with_step_hook(world.probe, self._step))

    @property
    def is_running(self) -> bool:
        return self.process.alive and not self.has_stopped

    @property
    def is_ready(self) -> bool:
        """Whether it has reached ``RunningMember.ready``. Valid only for the latest start on its host."""
        return self.replica is not None and self._cluster.members[self.name].ready.is_set()

    @property
    def is_leader(self) -> bool:
        return self.state.role == Role.LEADER and self.is_running

    @property
    def may_delete_data(self) -> bool:
        """Whether it has stopped after its removal. A node that was joining then starts over."""
        return self.has_stopped and self.replica is not None and self.replica.removal.noticed.is_set()

    @property
    def has_own_data(self) -> bool:
        """Whether only Tercet has changed its files since this start, and all were durable then."""
        return not self._is_unsynced_copy and self._foreign_changes == self.host.disk.foreign_changes

    def recovered(
        self, start: BootstrapResult, recovered: RecoveredState, task_status: trio.TaskStatus[RunningMember]
    ) -> SimMember:
        """Register the member. From now on, ``config`` has absolute paths."""
        disk = self.host.disk
        data_dir = disk.absolute(self.config.data_dir)
        wal_dir = self.config.wal_dir and disk.absolute(self.config.wal_dir)
        self.config = replace(self.config, data_dir=data_dir, wal_dir=wal_dir)
        first = self._cluster.registered.get(self.host.name, self)
        self.name = self.host.name + ("" if first.config.data_dir == data_dir else data_dir)
        self.cluster_id = start.identity.cluster_id
        self.member_id = start.identity.member_id
        self.start_count = recovered.start_count
        self.incarnation_id = recovered.claim.incarnation.id if recovered.claim.is_committed else 0
        self.state = recovered.state
        self._task_status = task_status
        self._foreign_changes = disk.foreign_changes
        self._is_unsynced_copy = disk.has_foreign_writes(self.config.paths.member)
        self.process.check()
        self._cluster.registered[self.name] = self
        for callback in self._cluster.on_registered:
            callback(self)
        return self

    def started(self, value: RunningMember | None = None) -> None:
        """Record the replica and the services, and report the start to the caller of ``run_member``."""
        assert value is not None and isinstance(value.methods, Services)
        cluster = self._cluster
        cluster.members[self.name] = value
        cluster.replicas[self.name] = self.replica = value.replica
        cluster.parts[self.name] = value.parts
        cluster.services[self.name] = value.methods
        self.on_started(value)
        self._task_status.started(value)

    def _step(self, event: object, effects: object, state: object) -> None:
        """Report a step of the core, after checking that the task that started the core took it."""
        assert isinstance(state, RaftState)
        cluster = self._cluster
        name = self.name
        task = trio.lowlevel.current_task()
        if event is None:
            self._core_task = task
            if not self.is_embedded:  # a program may block its own event loop, as to start a second member
                self.process.core_task = task
        elif task is not self._core_task:
            raise AssertionError(f"{name} stepped its Raft core from a second task, {task.name}")
        if not self.process.alive:  # a killed member still unwinds, but nothing that it does takes effect
            return
        if not isinstance(effects, Raised):  # such a step has no result to check
            self.state = cluster.states[name] = state
            cluster.steps += 1
            if cluster.is_observed:
                for listener in self.listeners:
                    listener(name, event, effects, state)
        for recorder in cluster.recorders:
            recorder(name, event, effects, state)
