"""A local cluster of real processes for users' tests, with fault injection.

Every method blocks until it is done, so it works in synchronous, asyncio and Trio tests alike. The
asynchronous work runs on a Trio loop in a separate thread.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from types import TracebackType

from tercet.core.errors import TercetError
from tercet.core.suggest import unknown_name_message
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.bridges.trio_thread import TrioThread
from tercet.net.client.rpc.client import RpcClient
from tercet.sim.testbed.fault_handle import FaultHandle

from ..real.network import ProxyNetwork, RunClock
from ..real.processes import ClusterFailed, ProcessCluster

_ALL_KEYS = b"\0"


class LocalCluster:
    """A cluster of real processes on free loopback ports. It is ready when the ``with`` block starts.

    It has no secret. If ``TERCET_SECRET`` may be set, connect with ``secret=False``.

    The tests that use the fixture ``tercet_cluster`` share one. Its v3 keys and leases are deleted between
    them, and the revision keeps growing. After a test that enables authentication or changes the number of
    members, the next test gets a new cluster.

    At the end of such a test, its remaining faults are healed. All members must then serve requests and hold
    the same data.

    Args:
        members: The number of members, 1 to 9. They are named n1, n2, and so on.
        flags: Command-line arguments for every member, such as ``("--quota-backend-bytes", "100000")``.
        program: A command line to run instead of Tercet. It must accept etcd's flags.

    Attributes:
        members (tuple[str, ...]): The names of the members.

    Example::

        async def greet(endpoints):
            async with tercet.connect(endpoints, secret=False) as db:
                await db.put("greeting", "hello")

        with tercet.LocalCluster(members=1) as cluster:
            trio.run(greet, cluster.endpoints)
    """

    def __init__(self, members: int = 3, flags: Sequence[str] = (), program: Sequence[str] = ()) -> None:
        """Raise ``ValueError`` for an invalid number of members. No process starts yet."""
        if not 1 <= members <= 9:
            raise ValueError(f"members must be between 1 and 9, got {members}")
        self.members = tuple(f"n{number + 1}" for number in range(members))
        self._flags = tuple(flags)
        self._program = tuple(program)
        #: Stops the members and the Trio thread, and deletes the data.
        self._cleanup = ExitStack()
        #: The members' processes. ``__enter__`` sets this and ``_loop``.
        self._processes: ProcessCluster
        #: Runs the relays and all asynchronous calls.
        self._loop: TrioThread
        #: Relays the traffic between the members, so that ``cut`` can block it.
        self._network = ProxyNetwork(RunClock())
        #: The faults since the last ``heal``, in the order of injection.
        self._faults: list[FaultHandle] = []

    def __enter__(self) -> LocalCluster:
        """Start the members, and wait until all of them serve requests."""
        with ExitStack() as stack:
            directory = Path(stack.enter_context(TemporaryDirectory(prefix="tercet-")))
            self._loop = stack.enter_context(TrioThread())
            self._processes = stack.enter_context(
                ProcessCluster(directory, len(self.members), self._flags, self._program)
            )
            self._start_relays()
            for name in self.members:
                self._processes.start(name, self.members)
            self._wait_until_serving(self.members)
            # Everything has started, so leave the cleanup to ``close``. After an error, it happens here.
            self._cleanup = stack.pop_all()
        return self

    def _start_relays(self) -> None:
        """Start a TCP relay for each member, whose port the member advertises to its peers as its own.

        All traffic between members then passes through the relays, where ``cut`` can block it.
        """
        for name in self.members:
            relay = self._network.peer_relay(name, self._processes.peer_ports[name])
            self._processes.advertised[name] = relay.port
            self._loop.start_soon(relay.run)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Stop all members and delete their data."""
        self._cleanup.close()

    # Inspection.

    @property
    def endpoints(self) -> str:
        """The client URLs of all members, separated by commas as in ``ETCDCTL_ENDPOINTS``."""
        return ",".join(self._processes.urls)

    def endpoint(self, member: str) -> str:
        """Return the client URL of one member."""
        return self._processes.url(self._require_member(member))

    @property
    def leader(self) -> str:
        """The name of the current leader. Waits up to 90 s for one, and then raises ``ClusterFailed``."""
        return self._loop.call(self._processes.leader)

    def log(self, member: str) -> str:
        """Return the last lines of a member's log."""
        return self._processes.tail(self._require_member(member))

    # Faults.

    def cut(self, member: str, *others: str) -> FaultHandle:
        """Partition ``member`` from ``others`` (default: all members). Clients can still reach all members.

        Returns:
            A handle that heals the partition.
        """
        one_side = [self._require_member(member)]
        other_side = [self._require_member(name) for name in others or self.members]
        # A link has one direction, so both directions are cut. By default, ``other_side`` includes ``member``
        # itself, which does no harm because there is no link from a member to itself.
        links = self._network.links(one_side, other_side) + self._network.links(other_side, one_side)
        for link in links:
            link.cut += 1  # a count, because partitions may overlap

        def heal() -> None:
            for link in links:
                link.cut -= 1

        return self._add_fault(heal)

    def pause(self, member: str) -> FaultHandle:
        """Suspend a member's process with SIGSTOP. Healing the returned handle resumes it."""
        self._processes.kill(self._require_member(member), signal.SIGSTOP)
        return self._add_fault(lambda: self._processes.kill(member, signal.SIGCONT))

    def crash(self, member: str) -> FaultHandle:
        """Kill a member with SIGKILL. Healing the returned handle restarts it and waits until it serves."""
        self._processes.kill(self._require_member(member))
        self._loop.call(self._processes.wait_exited, member)
        return self._add_fault(lambda: self._restart(member))

    def heal(self) -> None:
        """Heal all faults, and wait until every member serves requests.

        Raises:
            ClusterFailed: A member does not serve, or exited unexpectedly. The message includes the end of
                its log.
        """
        for fault in reversed(self._faults):
            fault.heal()
        self._faults.clear()
        self._wait_until_serving(self.members)

    # Reuse between tests.

    def finish(self) -> bool:
        """Internal: heal all faults, check that the members have equal data, and delete keys and leases.

        Returns:
            Whether the cluster can be reused: authentication is off and the membership is unchanged.

        Raises:
            ClusterFailed: A member exited unexpectedly, does not serve, or has diverged.
        """
        self.heal()
        self._loop.call(self._processes.wait_converged)
        return self._loop.call(self._prepare_for_reuse)

    async def _prepare_for_reuse(self) -> bool:
        """Delete all keys and leases, and return whether another test can use the cluster.

        It cannot if the deletion fails, or if the previous test has changed the number of members.
        """
        try:
            async with self._processes.client() as client:
                # In etcd's API, the range from "\0" to "\0" means all keys.
                await client.delete(_ALL_KEYS, range_end=_ALL_KEYS)
                await _revoke_all_leases(client)
                members = await client.members()
        except TercetError:  # for example, because the test has turned authentication on
            return False
        return len(members) == len(self.members)

    # Internals.

    def _require_member(self, member: str) -> str:
        """Return ``member``, or raise ``ValueError`` if no member has that name."""
        if member not in self.members:
            raise ValueError(unknown_name_message("member", member, self.members))
        return member

    def _add_fault(self, heal: Callable[[], object]) -> FaultHandle:
        """Register an injected fault, which the function ``heal`` ends, and return its handle."""
        handle = FaultHandle(heal)
        self._faults.append(handle)
        return handle

    def _restart(self, member: str) -> None:
        self._processes.start(member, self.members)
        self._wait_until_serving([member])

    def _wait_until_serving(self, members: Sequence[str]) -> None:
        """Wait until these members serve requests. Raise ``ClusterFailed`` if one has exited."""
        for name in members:
            if name not in self._processes.running():
                raise ClusterFailed(f"{name} exited unexpectedly:\n{self._processes.tail(name)}")
            self._loop.call(self._processes.healthy, name)


async def _revoke_all_leases(client: RpcClient) -> None:
    response = await client.call(
        "/etcdserverpb.Lease/LeaseLeases", rpc.LeaseLeasesRequest(), rpc.LeaseLeasesResponse.FromString
    )
    for lease in response.leases:
        await client.call(
            "/etcdserverpb.Lease/LeaseRevoke",
            rpc.LeaseRevokeRequest(ID=lease.ID),
            rpc.LeaseRevokeResponse.FromString,
        )


class SpareCluster:
    """Reuses one cluster across tests, because starting a cluster takes 1 to 2 s."""

    def __init__(self) -> None:
        #: A running, empty cluster for the next test. None while a test has it, or if there is none.
        self._spare: LocalCluster | None = None

    @contextmanager
    def lend(self) -> Iterator[LocalCluster]:
        """Yield an empty cluster. Afterward, keep it for the next test if it is reusable, or else stop it.

        Raises:
            ClusterFailed: After the test, a member has exited, does not serve, or has diverged.
        """
        # The cluster may outlive this block, so it is started without ``with`` and closed explicitly.
        cluster = self._spare or LocalCluster().__enter__()
        self._spare = None
        try:
            yield cluster
            for member in cluster.members:
                # pytest shows this if the test fails
                print(f"end of the log of {member}:\n{cluster.log(member)}\n")
            is_reusable = cluster.finish()
            if is_reusable:
                self._spare = cluster
        finally:
            # The cluster was not put back: an error was raised, or the test has left it unfit for reuse.
            if self._spare is None:
                cluster.close()

    def close(self) -> None:
        """Stop the cached cluster."""
        if self._spare is not None:
            self._spare.close()
