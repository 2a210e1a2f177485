"""etcd's gRPC services, implemented on the replica interface and independent of the transport."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import trio

from tercet.net.background.lease_expiry import LeaseExpirer
from tercet.net.server.auth.authenticator import Authenticator, display_name
from tercet.net.server.parts import MemberParts

from ...common.work_budget import WorkBudget
from ...config.member_config import MemberConfig
from ...storage.quota import Quota
from ...telemetry.metrics import Histogram
from ...world import World
from ..auth.passwords import Passwords
from ..auth.tokens import open_tokens
from ..console.handler import Console
from ..console.live_trace import Player
from ..diagnostics.recorder import RequestRecorder
from ..grpc.durations import CallDurations
from ..health_monitor import HealthMonitor
from ..read_scheduler import ReadScheduler
from ..reporter import Reporter
from ..traffic.monitor import TrafficMonitor
from .auth import AuthService
from .base import ResponseWriter
from .cluster import ClusterService
from .cluster_health import ClusterHealthService
from .concurrency import ElectionService, LockQueue, LockService
from .dispatch import Dispatcher
from .downgrade import DowngradeService
from .health import HealthService
from .key_waiters import KeyWaiters
from .kv import KvService
from .leader_forwarding import LeaderCalls
from .lease import LeaseService
from .machine_attempts import AttemptService
from .machine_events import MachineEventService
from .machine_export import MachineExportService
from .machine_inspect import MachineInspectService
from .machine_table_keys import TableKeyService
from .maintenance import MaintenanceService
from .metrics import service_samples
from .range_stream import RangeStreamService
from .reflection import ReflectionService
from .snapshots import SnapshotService
from .state_machines import MachineService
from .traffic import TrafficService
from .watch import WatchService
from .write_queue import WriteQueue
from .write_responses import WriteResponses


class Services:
    """The services of one member (``net.common.call.Methods``) and their background tasks.

    Create them once per member, because they register callbacks. ``run`` must be running while calls are
    served. Call ``shutdown`` before the member stops, to end streams and blocked calls gracefully.
    """

    COMPONENTS = (
        "leases", "_leader", "health_monitor", "console.overview", "read_scheduler", "write_queue",
        "_write_responses", "_key_waiters", "authenticator", "_dispatcher", "_services",
    )  # fmt: skip

    def __init__(
        self,
        parts: MemberParts,
        world: World,
        config: MemberConfig,
        create_player: Callable[[], Player] | None = None,
    ) -> None:
        """Create all services, and subscribe them to the events of the replica and the backend."""
        self._create_shared_components(parts, world, config)
        self.console = Console(
            world,
            parts,
            config,
            self.authenticator,
            self.health_monitor,
            self.request_recorder,
            create_player,
        )
        self._create_stateful_services(parts, world, config)
        methods = self._register_methods(parts, world, config)
        self._dispatcher = methods
        #: The handlers of the unary and the streaming methods, and the rules of each method, by gRPC path.
        self.unary = methods.unary
        self.stream = methods.stream
        self.rules = methods.rules
        self.is_authenticated = methods.is_authenticated
        #: The unary methods whose duration does not depend on other clients.
        self.timed_paths = {path for path in self.unary if not self.rules[path].may_block}
        self.traffic.timed_paths = self.timed_paths
        self._subscribe(parts, world)

    def _create_shared_components(self, parts: MemberParts, world: World, config: MemberConfig) -> None:
        """Create the components that several services use, such as the authenticator and the queues."""
        replica = parts.replica
        self._responses = ResponseWriter(replica, world.probe)
        checkpoint_interval = config.lease_checkpoint_interval if config.enable_lease_checkpoint else None
        self.leases = LeaseExpirer(
            world,
            replica,
            parts.peer_calls,
            election_timeout=config.election_timeout_ms / 1000,
            checkpoint_interval=checkpoint_interval,
        )
        self._leader = LeaderCalls(
            world, parts.peer_calls, timeout=config.request_timeout, window=config.shared_limits.peer_calls
        )
        self._tokens = open_tokens(
            world, lambda: replica.machine.auth, config.auth_token, config.auth_token_ttl
        )
        self.request_recorder = RequestRecorder(world, replica, config, self._tokens)
        authenticator = Authenticator(
            replica,
            self._tokens,
            world.clock,
            config.behavior,
            client_cert_auth=config.client_tls.client_cert_auth,
            on_invalid_token=self.request_recorder.on_invalid_token,
        )
        self.authenticator = authenticator
        self.traffic = TrafficMonitor(world, partial(display_name, self._tokens), self.request_recorder)
        #: The transports record the duration of each call here.
        self.durations = CallDurations(world)
        reporter = Reporter(world, parts, config, self._request_durations)
        self.health_monitor = HealthMonitor(world.clock, parts, reporter)
        self.quota = Quota(
            replica,
            parts.database_size,
            config.quota_backend_bytes,
            parts.committer.file_room,
            auto_disarm=config.auto_disarm or bool(config.peers),
        )
        self.read_scheduler = ReadScheduler(
            WorkBudget(world.clock.monotonic), self._responses.fail, world.response_memory, parts.flush
        )
        self.write_queue = WriteQueue(world.clock, parts, self._responses)
        self._write_responses = WriteResponses(world.clock, replica, self._responses, self.read_scheduler)

    def _create_stateful_services(self, parts: MemberParts, world: World, config: MemberConfig) -> None:
        """Create the services that ``run`` or ``shutdown`` uses."""
        replica = parts.replica
        self.watch = WatchService(
            world,
            replica,
            self._responses,
            self.authenticator,
            self.traffic,
            election_timeout=config.election_timeout_ms / 1000,
            fragment_bytes=config.max_request_bytes,
            progress_needs_watch=config.behavior.progress_needs_watch,
            limits=config.shared_limits,
        )
        self._progress_interval = config.watch_progress_notify_interval
        self._key_waiters = KeyWaiters(replica)
        self._health = HealthService()
        self._lease = LeaseService(
            world,
            replica,
            self._responses,
            self.authenticator,
            self.leases,
            self._leader,
            self.quota,
            self.read_scheduler,
            election_timeout_ms=config.election_timeout_ms,
            limits=config.shared_limits,
        )
        self._machines = MachineService(
            world, parts, config, self._responses, self.authenticator, self.quota, self.write_queue
        )
        self.rollout = self._machines.rollout
        machine_names = [definition.name for definition in config.machines]
        self._machine_events = MachineEventService(world.clock, replica, machine_names)
        self._attempts = AttemptService(world.clock, replica)
        self._table_keys = TableKeyService(world, replica)
        on_defragment = self._health.pause if config.stop_grpc_service_on_defrag else lambda _: None
        self._maintenance = MaintenanceService(world, parts, config, self.quota, on_defragment)

    def _register_methods(self, parts: MemberParts, world: World, config: MemberConfig) -> Dispatcher:
        """Create the remaining services, and return a dispatcher with the methods of all services."""
        replica = parts.replica
        responses = self._responses
        authenticator = self.authenticator
        reads = self.read_scheduler
        methods = Dispatcher(
            world.probe, replica, authenticator, responses, reads, self.traffic, self.request_recorder
        )
        locks = LockQueue(replica, methods, authenticator, self._key_waiters, world.budget)
        self._services = (
            KvService(
                parts,
                responses,
                authenticator,
                self.quota,
                reads,
                self.write_queue,
                self._write_responses,
                max_txn_ops=config.max_txn_ops,
                world=world,
            ),
            RangeStreamService(world.clock, replica, responses),
            self.watch,
            self._lease,
            LockService(locks),
            ElectionService(responses, locks),
            self._machines,
            self._machine_events,
            self._table_keys,
            self._attempts,
            MachineInspectService(),
            MachineExportService(replica),
            AuthService(
                replica, authenticator, Passwords(world, config.bcrypt_cost), self._tokens, world.probe
            ),
            ClusterService(world, parts, self._leader, config),
            self._maintenance,
            DowngradeService(replica),
            SnapshotService(world, parts),
            TrafficService(world, parts, self.traffic),
            ClusterHealthService(self.health_monitor, replica),
            self._health,
            ReflectionService(),
        )
        methods.add(*self._services)
        return methods

    def _subscribe(self, parts: MemberParts, world: World) -> None:
        """Register for backend commits, snapshot installations and metric scrapes."""
        parts.committer.on_commit.append(self.quota.refresh)
        parts.replica.fitness.on_cluster_full.append(self.quota.refresh)
        parts.replica.on_installed.append(self._on_snapshot_installed)
        world.probe.add_source(lambda: service_samples(self.watch.hub, self.leases))
        world.probe.add_source(self.health_monitor.samples)

    def _request_durations(self) -> Histogram:
        return self.durations.merged(self.timed_paths)

    def _on_snapshot_installed(self, revision_before: int) -> None:
        """Resynchronize watchers and waiters after a snapshot replaces the state machine."""
        self.watch.hub.catch_up(revision_before)
        self._key_waiters.wake_all(revision_before + 1)

    async def run(self) -> None:
        """Run the services' background tasks until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.leases.run)
            nursery.start_soon(self._leader.run)
            nursery.start_soon(self._lease.run)
            nursery.start_soon(self.authenticator.run)
            nursery.start_soon(self.read_scheduler.run)
            nursery.start_soon(self.write_queue.run)
            nursery.start_soon(self._write_responses.run)
            nursery.start_soon(self._maintenance.run)
            nursery.start_soon(self._machines.run)
            nursery.start_soon(self._machine_events.run)
            nursery.start_soon(self._table_keys.run)
            nursery.start_soon(self.watch.run, self._progress_interval)

    def shutdown(self) -> None:
        """End blocked calls and watch streams with etcd's "server stopped" error."""
        self.watch.shutdown()
        self._key_waiters.stop()
        self._health.stop()

    @property
    def has_reads(self) -> bool:
        """Whether a read or a query of a state machine is queued or running."""
        return self.read_scheduler.has_reads or self._machines.queries.is_busy
