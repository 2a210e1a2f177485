"""Start, stop and inspect cluster members that run as real processes on loopback."""

from __future__ import annotations

import shutil
import signal
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple, NoReturn

import trio

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.common import portable
from tercet.net.real.launch import TERCET, member_flags
from tercet.net.real.world import real_world
from tercet.net.world import World
from tercet.sim.faults.operator import LOGIN, with_login

from ..workloads.registry import WORKLOADS, is_limited
from .key_diff import differing_keys
from .panics import Panic, find_panic
from .port_reservation import HOST, held_ports
from .process_group import ProcessGroup
from .volatile_disk import VolatileDisk

#: The initial cluster token, from which member IDs are derived.
TOKEN = "real"
_POLL_SECONDS = 0.05
_LOG_BYTES = 1 << 20
_DIFFER_SECONDS = 5.0  # hashes that differ this long at one revision will not converge
#: Timeout for a member to start, exit or become leader. It is generous so that a slow host fails no run.
_TIMEOUT_SECONDS = 90.0


class ClusterFailed(RuntimeError):
    """A real member, such as one of a ``LocalCluster``, did not reach the expected state in time."""


class Diverged(ClusterFailed):
    """The members did not converge on the same data."""


class NeverStarted(ClusterFailed):
    """The members did not start serving before any fault was injected: the program or its flags are wrong."""


async def require_whole_api(client: RpcClient, workload: str, prefix: bytes = b"") -> None:
    """Raise ``NeverStarted`` if the server lacks an RPC that a built-in workload needs.

    ``prefix`` must be a key prefix that no other client uses.
    """
    if workload not in WORKLOADS or is_limited(workload):
        return
    try:
        # Kubernetes' subset of the API lacks DeleteRange. No workload uses this key, so nothing is deleted.
        await client.delete(prefix + b"nothing")
    except RpcRejected as error:
        if error.code == Status.UNIMPLEMENTED:
            raise NeverStarted(
                f"the server implements only part of etcd's API ({error}); use --workload kubernetes, "
                "which needs only the subset that Kubernetes uses"
            ) from error


class _InitialCluster(NamedTuple):
    """A member's ``--initial-cluster``, by name, and whether ``--initial-cluster-state`` is "existing"."""

    names: Sequence[str]
    existing: bool


class _StoreHash(NamedTuple):
    """A member's current revision, and its HashKV at that revision."""

    revision: int
    hash: int


class ProcessCluster:
    """The processes of ``size`` members named n1, n2, and so on, and of any that ``add`` adds.

    It is a context manager that kills all processes at exit.

    Args:
        flags: Arguments for every member.
        program: The command to run, which must accept etcd's flags. Empty: Tercet.
        volatile: Whether each member gets a ``VolatileDisk``, which ``cut_power`` needs.
    """

    def __init__(
        self,
        directory: Path,
        size: int,
        flags: Sequence[str] = (),
        program: Sequence[str] = (),
        *,
        volatile: bool = False,
    ) -> None:
        """Reserve the members' ports. No process runs until ``start`` is called."""
        self.directory = directory
        self._is_volatile = volatile
        self._disks: dict[str, VolatileDisk] = {}
        self.names: tuple[str, ...] = ()
        self._port_reservations = ExitStack()
        self.client_ports: dict[str, int] = {}
        #: The port on which each member listens for peers; ``advertised`` has the port that peers dial.
        self.peer_ports: dict[str, int] = {}
        self.advertised: dict[str, int] = {}
        for number in range(size):
            self.add(f"n{number + 1}")
        self.world: World = real_world("observer", write_log=lambda line: None)
        self._flags = tuple(flags)
        self.program = tuple(program) or TERCET
        #: The latest process of each member that has been started.
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._groups: dict[str, ProcessGroup] = {}
        self._initial_clusters: dict[str, _InitialCluster] = {}
        self._latest_output_offsets: dict[str, int] = {}  # where in its log a member's last start begins

    def __enter__(self) -> ProcessCluster:
        self.directory.mkdir(parents=True, exist_ok=True)
        return self

    def __exit__(self, *_: object) -> None:
        for group in self._groups.values():
            group.close()
        for disk in self._disks.values():
            disk.close()
        self._port_reservations.close()

    def add(self, name: str) -> None:
        """Reserve the ports for another member without starting it."""
        self.client_ports[name], self.peer_ports[name] = held_ports(2, self._port_reservations)
        self.advertised[name] = self.peer_ports[name]
        self.names = (*self.names, name)

    def data_directory(self, name: str) -> Path:
        """Return a member's data directory. Block until its disk is mounted, or raise ``OSError``."""
        if not self._is_volatile:
            return self.directory / name
        if name not in self._disks:
            self._disks[name] = VolatileDisk(self.directory)
        return self._disks[name].wait_mounted() / name

    def url(self, name: str) -> str:
        """Return a member's client URL."""
        return f"http://{HOST}:{self.client_ports[name]}"

    def peer_url(self, name: str) -> str:
        """Return a member's advertised peer URL."""
        return f"http://{HOST}:{self.advertised[name]}"

    @property
    def urls(self) -> tuple[str, ...]:
        """The client URLs of all members, started or not."""
        return tuple(self.url(name) for name in self.names)

    def start(
        self, name: str, cluster: Sequence[str], *, existing: bool = False, flags: Sequence[str] = ()
    ) -> None:
        """Start a member whose initial cluster is ``cluster``, which includes the member itself.

        A member that already has data ignores the initial cluster. ``flags`` follow the common flags.
        """
        self._initial_clusters[name] = _InitialCluster(cluster, existing)
        peer_urls = {member: self.peer_url(member) for member in cluster}
        identity = member_flags(
            name,
            self.data_directory(name),
            self.url(name),
            self.peer_url(name),
            peer_urls,
            TOKEN,
            listen_peer_url=f"http://{HOST}:{self.peer_ports[name]}",
        )
        state = "existing" if existing else "new"
        argv = [*self.program, *identity, "--initial-cluster-state", state, *self._flags, *flags]
        if name in self._groups:
            self._groups[name].close()
        log_path = self.log_path(name)
        self._latest_output_offsets[name] = log_path.stat().st_size if log_path.exists() else 0
        self._groups[name] = ProcessGroup(argv, log_path)
        self.processes[name] = self._groups[name].process

    def restart(self, name: str, flags: Sequence[str] = ()) -> None:
        """Restart a stopped member with its previous initial cluster and with ``flags``."""
        initial = self._initial_clusters[name]
        self.start(name, initial.names, existing=initial.existing, flags=flags)

    def pid(self, name: str) -> int:
        """Return the process ID of a started member."""
        return self.processes[name].pid

    def pids(self, name: str) -> list[int]:
        """Return the process IDs of a started member's group; off Linux, only that of its command."""
        return self._groups[name].pids() or [self.pid(name)]

    def adopt_if_detached(self, name: str) -> bool:
        """Return whether a process outside a member's group listens on its port. False except on Linux.

        If that process uses the cluster's files, it is killed with the cluster. Otherwise it may serve others
        too, as a container runtime does.
        """
        sockets = portable.sockets_listening(self.client_ports[name])
        if not sockets or any(sockets.intersection(portable.open_files(pid)) for pid in self.pids(name)):
            return False
        holder = portable.process_holding(sockets)
        if holder is not None:
            pid, _ = holder
            if any(Path(file).is_relative_to(self.directory.resolve()) for file in portable.open_files(pid)):
                self._groups[name].adopt(pid)
        return True

    def kill(self, name: str, signal_number: signal.Signals | None = None) -> None:
        """Send a signal to a member's process group. None means SIGKILL."""
        self._groups[name].send_signal(signal_number or signal.SIGKILL)

    async def sync_disks(self) -> None:
        """Make everything on the volatile disks durable."""
        for disk in self._disks.values():
            await trio.run_process(["sync", "--file-system", disk.wait_mounted()])

    def cut_power(self, name: str, seed: int) -> None:
        """Send SIGKILL to a member, and cut the power of its disk if that is volatile."""
        self.kill(name)
        if name in self._disks:
            self._disks[name].cut_power(seed)

    def reap(self, name: str) -> None:
        """Block until a killed process has exited, which takes milliseconds."""
        self.processes[name].wait()

    def wipe(self, name: str) -> None:
        """Delete the data directory of a stopped member."""
        if name in self._disks:
            self._disks.pop(name).close()  # a power cut could bring deleted files back
        else:
            shutil.rmtree(self.directory / name, ignore_errors=True)

    async def wait_exited(self, name: str, seconds: float = _TIMEOUT_SECONDS) -> int:
        """Return a process's exit status once it has exited. Raise ``ClusterFailed`` after ``seconds``."""
        process = self.processes[name]
        with trio.move_on_after(seconds):
            while process.poll() is None:  # noqa: ASYNC110 - a process has no event
                await trio.sleep(_POLL_SECONDS)
        status = process.poll()
        if status is None:
            raise ClusterFailed(f"{name} did not exit within {seconds} s")
        return status

    async def healthy(self, name: str, seconds: float = _TIMEOUT_SECONDS) -> None:
        """Wait until a member serves linearizable reads.

        Raises ``ClusterFailed``, with the member's panic or the end of its log, if it exits or ``seconds``
        pass.
        """
        reason = ""
        with trio.move_on_after(seconds):
            while True:
                try:
                    async with self.client(name) as client:
                        await with_login(client, lambda: client.get(b"health", timeout=2))
                    return
                except TercetError as error:
                    reason = str(error)
                has_exited = self.processes[name].poll() is not None
                if has_exited:
                    break
                await trio.sleep(_POLL_SECONDS)
        raise ClusterFailed(f"{name} is not serving: {reason}\n{self.panic(name) or self.tail(name)}")

    def client(self, name: str = "", request_timeout: float = 5.0) -> RpcClient:
        """Return a client for one member, or for all members, to be used in ``async with``."""
        urls = (self.url(name),) if name else self.urls
        return open_client(self.world, urls, request_timeout=request_timeout, login=LOGIN)

    async def leader(self) -> str:
        """Wait for a member that reports itself as the leader, and return its name.

        Raises ``ClusterFailed`` if none does in time.
        """
        with trio.move_on_after(_TIMEOUT_SECONDS):
            while True:
                for name in self.running():
                    try:
                        async with self.client(name) as client:
                            status = await client.status(timeout=1)
                    except TercetError:
                        continue
                    if status.leader == status.header.member_id:
                        return name
                await trio.sleep(_POLL_SECONDS)
        raise ClusterFailed(f"no leader within {_TIMEOUT_SECONDS:.0f} s")

    def running(self) -> list[str]:
        """Return the names of the running members, in order."""
        return [name for name in self.names if name in self.processes and self.processes[name].poll() is None]

    async def wait_converged(self, names: Sequence[str] = (), seconds: float = 60.0) -> None:
        """Wait until the members ``names`` (default: all running members) have the same revision and hash.

        Raises:
            Diverged: They did not converge in time, or their hashes (HashKV) differed for some time at the
                same revision.
            ClusterFailed: No member responded.
        """
        if len(names or self.running()) == 1:
            return  # nothing to compare
        hashes: dict[str, _StoreHash] = {}
        previous_hashes: dict[str, _StoreHash] = {}
        unchanged_since = trio.current_time()
        with trio.move_on_after(seconds):
            while True:
                hashes = {}  # filled in place, so that a timeout still reports those that have arrived
                for name in names or self.running():
                    with suppress(TercetError):
                        hashes[name] = await self._hash(name)
                have_all_responded = len(hashes) == len(names or self.running())
                if have_all_responded:
                    if len(set(hashes.values())) == 1:
                        return
                    # The hashes differ. Give up early only if they stay the same, at equal revisions.
                    is_any_behind = len({reported.revision for reported in hashes.values()}) > 1
                    if is_any_behind or hashes != previous_hashes:
                        previous_hashes = hashes
                        unchanged_since = trio.current_time()
                    elif trio.current_time() - unchanged_since > _DIFFER_SECONDS:
                        break
                await trio.sleep(0.1)
        await self._raise_not_converged(hashes)

    async def _raise_not_converged(self, hashes: dict[str, _StoreHash]) -> NoReturn:
        """Raise ``Diverged`` with the hashes and the differing keys, or ``ClusterFailed`` without any."""
        keys = await differing_keys({name: self.client(name) for name in hashes})
        if not hashes:
            raise ClusterFailed("no member responded")
        summary = ", ".join(
            f"{name} revision {reported.revision} hash {reported.hash:08x}"
            for name, reported in hashes.items()
        )
        raise Diverged(f"data differ: {summary}{keys}")

    async def _hash(self, name: str) -> _StoreHash:
        async with self.client(name) as client:
            path = "/etcdserverpb.Maintenance/HashKV"
            parse = rpc.HashKVResponse.FromString
            request = rpc.HashKVRequest()
            response = await with_login(client, lambda: client.call(path, request, parse, timeout=10))
        return _StoreHash(response.header.revision, response.hash)

    def memory_bytes(self, name: str) -> int:
        """Return a member's anonymous resident memory, which excludes file pages that the kernel may drop."""
        usage = portable.memory_usage(self.processes[name].pid)
        if "RssAnon" not in usage:
            raise portable.UnsupportedPlatform(f"cannot read the memory of {name}: this needs Linux's /proc")
        return usage["RssAnon"]

    def log_path(self, name: str) -> Path:
        """Return the file that receives a member's output."""
        return self.directory / f"{name}.log"

    def log(self, name: str) -> bytes:
        """Return the last megabyte of a member's log; empty if the member never started."""
        path = self.log_path(name)
        return path.read_bytes()[-_LOG_BYTES:] if path.exists() else b""

    def panic(self, name: str) -> Panic | None:
        """Return what has ended a member's latest process. None if it runs, or its output shows no cause."""
        if name not in self.processes or self.processes[name].poll() is None:
            return None
        path = self.log_path(name)
        with path.open("rb") as log:
            tail_offset = path.stat().st_size - _LOG_BYTES
            log.seek(max(self._latest_output_offsets[name], tail_offset))
            return find_panic(log.read().decode(errors="replace"))

    def tail(self, name: str) -> str:
        """Return the last lines of a member's log."""
        lines = self.log(name).decode(errors="replace").splitlines()
        return "\n".join(lines[-8:])
