"""A cluster of real processes on this machine for tests of one's own, with faults on demand.

Every method returns when what it does is done, so that it serves tests of any kind: plain ones, asyncio's,
Trio's. The waiting is done on a Trio loop in a thread.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from types import TracebackType

from tercet.core.errors import TercetError
from tercet.core.suggest import no_such
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.testbed.fault_handle import FaultHandle

from ..real.network import ProxyNetwork, Time
from ..real.processes import ClusterFailed, ProcessCluster
from .trio_thread import TrioThread

__all__ = ["LocalCluster", "SpareCluster"]

_EVERYTHING = b"\0"


class LocalCluster:
    """Members n1, n2, ... on free ports of loopback, ready when the ``with`` block begins.

    Args:
        members: 1 to 9.
        flags: for every member, as on its command line: ``("--quota-backend-bytes", "100000")``.
        program: a command that takes etcd's flags, to be run instead of Tercet.

    Example::

        async def greet(endpoints):
            async with tercet.connect(endpoints) as db:
                await db.put("greeting", "hello")

        with tercet.LocalCluster(members=1) as cluster:
            trio.run(greet, cluster.endpoints)
    """

    def __init__(self, members: int = 3, flags: Sequence[str] = (), program: Sequence[str] = ()) -> None:
        if not 1 <= members <= 9:
            raise ValueError(f"need 1 to 9 members, got {members}")
        self.members = tuple(f"n{number + 1}" for number in range(members))
        self._flags, self._program = tuple(flags), tuple(program)
        self._stack = ExitStack()
        self._fleet: ProcessCluster
        self._loop: TrioThread
        self._wires = ProxyNetwork(Time())
        self._broken: list[FaultHandle] = []
        self._killed: dict[str, None] = {}

    def __enter__(self) -> LocalCluster:
        with ExitStack() as stack:
            folder = Path(stack.enter_context(TemporaryDirectory(prefix="tercet-")))
            self._loop = stack.enter_context(TrioThread())
            self._fleet = stack.enter_context(
                ProcessCluster(folder, len(self.members), self._flags, self._program)
            )
            for name in self.members:
                relay = self._wires.before_peers(name, self._fleet.peer_ports[name])
                self._fleet.advertised[name] = relay.port
                self._loop.leave(relay.run)
            for name in self.members:
                self._fleet.start(name, self.members)
            self._wait_for(self.members)
            self._stack = stack.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """End all members; their data is gone."""
        self._stack.close()

    # -- what a client needs ----------------------------------------------------------------------

    @property
    def endpoints(self) -> str:
        """Where clients reach the members: URLs with commas between, as ``ETCDCTL_ENDPOINTS`` has them."""
        return ",".join(self._fleet.urls)

    def endpoint(self, member: str) -> str:
        """The URL of one member."""
        return self._fleet.url(self._known(member))

    @property
    def leader(self) -> str:
        """Who leads; waits up to 20 s until somebody does."""
        return self._loop.call(self._fleet.leader)

    def log(self, member: str) -> str:
        """The last lines that a member has logged."""
        return self._fleet.tail(self._known(member))

    # -- faults -----------------------------------------------------------------------------------

    def cut(self, member: str, *others: str) -> FaultHandle:
        """Let a member and others (none named: all) not hear each other; clients still reach them."""
        near, far = [self._known(member)], [self._known(name) for name in others or self.members]
        links = self._wires.links(near, far) + self._wires.links(far, near)

        def cut(times: int) -> None:
            for link in links:
                link.cut += times

        cut(1)
        return self._breakage(lambda: cut(-1))

    def pause(self, member: str) -> FaultHandle:
        """Stop a member's process (SIGSTOP); healed, it goes on."""
        self._fleet.kill(self._known(member), signal.SIGSTOP)
        return self._breakage(lambda: self._fleet.kill(member, signal.SIGCONT))

    def crash(self, member: str) -> FaultHandle:
        """Kill a member (SIGKILL); healed, it runs again and serves."""
        self._killed[self._known(member)] = None
        self._fleet.kill(member)
        self._loop.call(self._fleet.ended, member)
        return self._breakage(lambda: self._restart(member))

    def heal(self) -> None:
        """Put everything right that is broken, and wait until all members serve.

        Raises:
            FleetFailed: one does not, or has ended by itself; its last lines are in the text.
        """
        for breakage in reversed(self._broken):
            breakage.heal()
        self._broken.clear()
        self._wait_for(self.members)

    # -- between two tests ------------------------------------------------------------------------

    def finish(self) -> bool:
        """Heal, see that all members hold the same data, and delete all keys and leases.

        Returns:
            Whether the cluster is as good as new: nobody turned authentication on or changed the members.

        Raises:
            FleetFailed: a member has ended by itself, does not serve, or holds other data.
        """
        self.heal()
        self._loop.call(self._fleet.agree)
        return self._loop.call(self._cleared)

    async def _cleared(self) -> bool:
        try:
            return await self._clear()
        except TercetError:
            return False

    async def _clear(self) -> bool:
        async with self._fleet.client() as client:
            await client.delete(_EVERYTHING, range_end=_EVERYTHING)
            leases = rpc.LeaseLeasesRequest(), rpc.LeaseLeasesResponse.FromString
            for lease in (await client.call("/etcdserverpb.Lease/LeaseLeases", *leases)).leases:
                revoke = rpc.LeaseRevokeRequest(ID=lease.ID), rpc.LeaseRevokeResponse.FromString
                await client.call("/etcdserverpb.Lease/LeaseRevoke", *revoke)
            members = await client.members()
        return len(members) == len(self.members)

    # -- inside -----------------------------------------------------------------------------------

    def _known(self, member: str) -> str:
        if member not in self.members:
            raise ValueError(no_such("member", member, self.members))
        return member

    def _breakage(self, mend: Callable[[], object]) -> FaultHandle:
        self._broken.append(FaultHandle(mend))
        return self._broken[-1]

    def _restart(self, member: str) -> None:
        self._fleet.start(member, self.members)
        del self._killed[member]
        self._wait_for([member])

    def _wait_for(self, members: Sequence[str]) -> None:
        for name in members:
            if name not in self._fleet.running():
                raise ClusterFailed(f"{name} has ended by itself:\n{self._fleet.tail(name)}")
            self._loop.call(self._fleet.healthy, name)


class SpareCluster:
    """Keeps the cluster of one test for the next one, since starting it takes a second or two."""

    def __init__(self) -> None:
        self._spare: LocalCluster | None = None

    @contextmanager
    def lend(self) -> Iterator[LocalCluster]:
        """A cluster without keys; raises what ``LocalCluster.finish`` does when the test has left it."""
        cluster = self._spare or LocalCluster().__enter__()
        self._spare = None
        try:
            yield cluster
            for member in cluster.members:
                print(f"the last lines of {member}:\n{cluster.log(member)}\n")  # seen when the test failed
            if cluster.finish():
                self._spare = cluster
        finally:
            if self._spare is None:
                cluster.close()

    def close(self) -> None:
        """End the cluster that nobody uses."""
        if self._spare is not None:
            self._spare.close()
