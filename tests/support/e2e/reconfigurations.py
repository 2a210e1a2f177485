"""Membership, leadership and snapshot scenarios on real processes under a write load."""

from __future__ import annotations

import shutil
import subprocess
import time
from pathlib import Path

import msgspec
import trio

from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.jepsen_like.real.port_reservation import HOST
from tercet.jepsen_like.real.processes import ClusterFailed, ProcessCluster
from tercet.jepsen_like.real.tcp_relay import Admission, Direction, Relay

from .write_load import Load, Report

__all__ = ["catch_up", "grow", "move_leaders", "replace"]

#: etcdctl's default timeouts of 2 s and 5 s can be too short under load or during an election.
_LONG_TIMEOUTS = ("--dial-timeout", "20s", "--command-timeout", "20s")
_STRICT = "etcdserver: unhealthy cluster"
#: Snapshot early, and do not elect a new leader just because a busy host stalled for a second.
_SMALL_SNAPSHOT_FLAGS = (
    "--snapshot-count",
    "100",
    "--snapshot-catchup-entries",
    "50",
    "--election-timeout",
    "5000",
)
#: Retryable errors of a promotion: the learner has not caught up, or etcdctl connected to the learner.
_RETRYABLE_PROMOTE_ERRORS = ("in sync with leader", "not supported for learner")


async def grow(directory: Path, *, largest: int = 5, etcdctl: str = "etcdctl") -> Report:
    """Grow from 1 member to ``largest`` and shrink to 3, using etcdctl and strict reconfiguration checks.

    Raises:
        ClusterFailed: A member did not start, did not catch up, or did not exit after its removal.
    """
    with ProcessCluster(directory, largest) as fleet:
        names = fleet.names
        fleet.start(names[0], names[:1])
        await fleet.healthy(names[0])
        load = Load(fleet)
        async with load:
            for number in range(1, largest):
                name = names[number]
                await _etcdctl(fleet, etcdctl, "member", "add", name, f"--peer-urls={fleet.peer_url(name)}")
                fleet.start(name, names[: number + 1], existing=True)
                await fleet.healthy(name)
            stopped = []
            for name in names[: max(0, largest - 3)]:  # remove the oldest members, including the leader
                await _etcdctl(fleet, etcdctl, "member", "remove", await _member_id(fleet, name))
                stopped.append(await fleet.wait_exited(name))
        await fleet.wait_converged()
        return load.report("grow", {"members": len(fleet.running()), "exit_statuses": sum(stopped)})


async def move_leaders(
    directory: Path, *, seconds: float = 60.0, every: float = 1.0, wanted: int | None = None
) -> Report:
    """Transfer leadership repeatedly among 3 members.

    Args:
        directory: The directory for the members' data and logs.
        seconds: The duration of the scenario.
        every: The minimum number of seconds between transfers.
        wanted: If set, make this many transfers and ignore ``seconds``.
    """
    moves, longest = 0, 0.0
    with ProcessCluster(directory, 3) as fleet:
        await _start_all(fleet)
        load = Load(fleet)
        async with load:
            end = time.monotonic() + seconds
            while moves < wanted if wanted is not None else time.monotonic() < end:
                await trio.sleep(every)
                leader = await fleet.leader()
                target = fleet.names[(fleet.names.index(leader) + 1) % 3]
                started = time.monotonic()
                await _move(fleet, leader, target)
                moves, longest = moves + 1, max(longest, time.monotonic() - started)
        await fleet.wait_converged()
        return load.report("moves", {"moves": moves, "slowest_move_ms": round(longest * 1000, 1)})


async def replace(directory: Path, *, etcdctl: str = "etcdctl") -> Report:
    """In a cluster of 3, kill and wipe a follower and then the leader, and replace each.

    Each replacement is a learner with a new ID at the same address. It is promoted as soon as the leader
    allows, with strict reconfiguration checks on. In the second round, the quorum depends on the vote of the
    first replacement.

    Raises:
        ClusterFailed: A member did not start or catch up, or a membership change failed permanently.
    """
    numbers: dict[str, float] = {}
    with ProcessCluster(directory, 3) as fleet:
        await _start_all(fleet)
        load = Load(fleet)
        async with load:
            for role in ("follower", "leader"):
                leader = await fleet.leader()
                dead = leader if role == "leader" else next(name for name in fleet.names if name != leader)
                begun = time.monotonic_ns()
                await trio.sleep(1)
                rejections = await _replace(fleet, etcdctl, dead)
                numbers |= {
                    f"{role}_unavailable_ms": load.unavailable_ms(begun),
                    f"{role}_replaced_seconds": round((time.monotonic_ns() - begun) / 1e9 - 1, 2),
                    f"{role}_promotions_refused": rejections,
                }
                await trio.sleep(1)
        await fleet.wait_converged()
        return load.report("replace", numbers)


async def _replace(fleet: ProcessCluster, etcdctl: str, dead: str) -> int:
    """Kill a member and replace it with a new voter. Return how often the promotion was rejected."""
    old_id = await _member_id(fleet, dead)
    fleet.kill(dead)
    await fleet.wait_exited(dead)
    fleet.wipe(dead)
    await fleet.leader()
    await _etcdctl(fleet, etcdctl, "member", "remove", old_id)
    added = ("member", "add", dead, f"--peer-urls={fleet.peer_url(dead)}", "--learner")
    await _etcdctl(fleet, etcdctl, *added)
    fleet.start(dead, fleet.names, existing=True)
    new_id = await _learner_id(fleet)
    if new_id == old_id:
        raise ClusterFailed(f"{dead} should have a new ID, but has {old_id} again")
    rejections = await _etcdctl(
        fleet, etcdctl, "member", "promote", new_id, retry_on=_RETRYABLE_PROMOTE_ERRORS
    )
    await fleet.healthy(dead)
    return rejections


async def catch_up(directory: Path, *, megabytes: int = 100, cut: bool = True) -> Report:
    """Stop a follower until it needs a snapshot, restart it, and cut the snapshot transfer partway."""
    numbers: dict[str, float] = {}
    flags = _SMALL_SNAPSHOT_FLAGS if megabytes < 64 else ()
    with ProcessCluster(directory, 3, flags) as fleet:
        lagging = fleet.names[2]
        load = Load(fleet)
        async with trio.open_nursery() as nursery:
            cutter = _Cutter(megabytes * 300_000 if cut else 0)
            relay = Relay(fleet.peer_ports[lagging], lambda: _CuttingFilter(cutter))
            fleet.advertised[lagging] = relay.port
            nursery.start_soon(relay.run)
            await _start_all(fleet)
            if await fleet.leader() == lagging:
                await _move(fleet, lagging, fleet.names[0])
            fleet.kill(lagging)
            await fleet.wait_exited(lagging)
            await _fill(fleet, load, megabytes)
            before = {name: fleet.memory_bytes(name) for name in fleet.running()}
            peaks: dict[str, int] = {}
            async with load:
                started = time.monotonic()
                cutter.armed = True
                fleet.start(lagging, fleet.names)
                nursery.start_soon(_watch_memory, fleet, peaks)
                await fleet.healthy(lagging, 120)
                took = time.monotonic() - started
                await trio.sleep(1)
            await fleet.wait_converged()
            leader = next(
                name for name in fleet.running() if count_logged(fleet, name, "sent database snapshot")
            )
            other = next(name for name in fleet.names if name not in (leader, lagging))
            numbers = {
                "snapshot_megabytes": megabytes,
                "caught_up_seconds": round(took, 2),
                "cuts": cutter.cuts,
                "snapshots_begun": count_logged(fleet, lagging, "receiving database snapshot"),
                "snapshots_received": count_logged(fleet, lagging, "received and saved database snapshot"),
                "interruptions": sum(
                    count_logged(fleet, name, "sending a snapshot was interrupted")
                    for name in (leader, other)
                ),
                "leader_memory_grew_megabytes": _megabytes(peaks[leader] - before[leader]),
                "other_follower_memory_grew_megabytes": _megabytes(peaks[other] - before[other]),
                "follower_memory_peak_megabytes": _megabytes(peaks[lagging]),
            }
            nursery.cancel_scope.cancel()
    return load.report("catch-up", numbers)


async def _watch_memory(fleet: ProcessCluster, peaks: dict[str, int]) -> None:
    """Record each member's peak memory until cancelled."""
    while True:
        for name in fleet.running():
            peaks[name] = max(peaks.get(name, 0), fleet.memory_bytes(name))
        await trio.sleep(0.02)


def _megabytes(size: int) -> float:
    return round(size / 1e6, 1)


async def _start_all(fleet: ProcessCluster) -> None:
    for name in fleet.names:
        fleet.start(name, fleet.names)
    for name in fleet.names:
        await fleet.healthy(name)


async def _fill(fleet: ProcessCluster, load: Load, megabytes: int) -> None:
    """Write ``megabytes`` of distinct 50 kB values."""
    async with fleet.client(await fleet.leader()) as client, trio.open_nursery() as nursery:

        async def write(part: int) -> None:
            for number in range(part, megabytes * 20, 4):
                data = (b"%08d" % number) * 6250
                await load.put_bulk(client, 1000 + part, f"fill/{number:06d}", data)

        for part in range(4):
            nursery.start_soon(write, part)


async def _member_id(fleet: ProcessCluster, name: str) -> str:
    async with fleet.client() as client:
        members = await client.members(linearizable=True)
    return next(f"{member.id:x}" for member in members if member.name == name)


async def _learner_id(fleet: ProcessCluster) -> str:
    async with fleet.client(await fleet.leader()) as client:  # a learner rejects this request
        members = await client.members(linearizable=True)
    return next(f"{member.id:x}" for member in members if member.is_learner)


async def _move(fleet: ProcessCluster, leader: str, target: str, seconds: float = 30.0) -> None:
    """Transfer leadership. Retry if the leader aborts the transfer because the target is slow."""
    wanted = int(await _member_id(fleet, target), 16)
    path, parse = "/etcdserverpb.Maintenance/MoveLeader", rpc.MoveLeaderResponse.FromString
    end = time.monotonic() + seconds
    while True:
        try:
            async with fleet.client(leader) as client:
                await client.call(path, rpc.MoveLeaderRequest(targetID=wanted), parse, timeout=10)
            return
        except TercetError as error:
            if await fleet.leader() != leader:
                return
            if time.monotonic() > end:
                raise ClusterFailed(f"leadership did not move from {leader} to {target}: {error}") from error


async def _etcdctl(
    fleet: ProcessCluster,
    program: str,
    *arguments: str,
    retry_on: tuple[str, ...] = (),
    seconds: float = 30.0,
) -> int:
    """Run etcdctl against the running members, and return the number of rejected attempts.

    Retry while the cluster is reported unhealthy, or if the error contains a text in ``retry_on``.
    """
    if shutil.which(program) is None:
        raise ClusterFailed(f"{program} is not installed")
    endpoints = ",".join(f"{HOST}:{fleet.client_ports[name]}" for name in fleet.running())
    argv = [program, "--endpoints", endpoints, *_LONG_TIMEOUTS, *arguments]
    end = time.monotonic() + seconds
    rejections = 0
    while True:
        run = await trio.run_process(
            argv, capture_stdout=True, capture_stderr=True, check=False, env={"ETCDCTL_API": "3"}
        )
        if run.returncode == 0:
            return rejections
        stderr = run.stderr.decode()
        if not any(reason in stderr for reason in (_STRICT, *retry_on)) or time.monotonic() > end:
            raise ClusterFailed(f"{subprocess.list2cmdline(argv)}: {stderr}")
        rejections += 1
        await trio.sleep(0.1 if retry_on else 0.5)


class _Cutter:
    """Cuts, once, the first ``Relay`` connection that has carried ``after_bytes`` in one direction."""

    def __init__(self, after_bytes: int) -> None:
        self.after_bytes = after_bytes
        self.armed = False
        self.cuts = 0


class _CuttingFilter:
    """Counts the bytes of one connection for a ``_Cutter``."""

    def __init__(self, cutter: _Cutter) -> None:
        self._cutter = cutter
        self._carried_bytes = dict.fromkeys(Direction, 0)

    async def delay_and_admit(self, data: bytes, direction: Direction) -> Admission:
        cutter = self._cutter
        self._carried_bytes[direction] += len(data)
        if cutter.armed and not cutter.cuts and 0 < cutter.after_bytes <= self._carried_bytes[direction]:
            cutter.cuts += 1
            return Admission.CUT_CONNECTION
        return Admission.FORWARD


class _LogLine(msgspec.Struct):
    msg: str = ""


def count_logged(cluster: ProcessCluster, name: str, message: str) -> int:
    """Return how many times a member has logged ``message``."""
    lines = cluster.log_path(name).read_bytes().splitlines()
    return sum(_message(line) == message for line in lines)


def _message(line: bytes) -> str:
    try:
        return msgspec.json.decode(line, type=_LogLine).msg
    except msgspec.MsgspecError:
        return ""
