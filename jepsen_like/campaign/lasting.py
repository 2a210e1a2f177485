"""Runs in which one fault lasts until the end, and the cluster must make progress meanwhile.

Other runs check progress only after healing, so they pass if slowness stops a cluster. Here the fault leaves
a quorum that can communicate. Requests must complete within bounds that follow from the fault
(``workloads.progress``), and the members' buffers must stay within their limits (``sim.checkers.buffers``).
In about half of the runs, an application must make progress too (``workloads.framework_progress``).
Before the fault heals, the reported health is compared with the truth (``sim.faults.health_drill``).

A bound holds only for the timers, knobs and load for which it was derived. A plan therefore stores only the
name of its lasting fault, and the seed determines the rest, so that shrinking cannot separate them.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from functools import partial
from math import ceil, inf
from types import MappingProxyType
from typing import Any, Final, TypeAlias

import msgspec
from msgspec.structs import replace

from tercet.core.lifecycle import ABSENT_TIMEOUTS
from tercet.core.suggest import unknown_name_message
from tercet.net.peers.transport import IDLE_TIMEOUTS
from tercet.net.replica.meters import PATIENCE_STALLS
from tercet.sim.cluster import member_names
from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import Fault
from tercet.sim.world.backend import DEFRAGMENT_STEP_NS

from ..workloads.features.machines.mirrors import MirrorBounds
from ..workloads.features.remote.nodes import PROBE_SECONDS
from ..workloads.features.remote.workload import CallBounds
from ..workloads.framework_progress import PAUSE_SECONDS, SETUP_SECONDS, FrameworkBounds
from ..workloads.progress import PROBE_BYTES, Bounds, BulkLoad

#: A smaller cluster tolerates no failure.
MEMBERS_MIN: Final = 3
#: The main workloads of these runs. The bounds assume that they write little.
LASTING_WORKLOADS: Final = ("register", "txn", "append")
#: Part of every bound: the intervals at which members tick and commit, and the delays of a healthy network.
_BASE_SECONDS: Final = 0.5
_ELECTION_SECONDS: Final = 1.0  # the default election timeout
#: A leader notices the loss of its quorum within 2 timeouts, and each of 3 elections may take 2 more.
_FAILOVER_SECONDS: Final = 8 * _ELECTION_SECONDS
#: A leader notices after this time that its work does not finish.
_STALL_SECONDS: Final = 3 * _ELECTION_SECONDS
#: A member rejects leases one timeout after it is unfit. A blocked connection must time out twice for that.
_UNFIT_SECONDS: Final = 2 * (_STALL_SECONDS + _ELECTION_SECONDS) + _ELECTION_SECONDS
#: Work that is late, but still moves, makes a member unfit after this time.
_PATIENCE_SECONDS: Final = (1 + PATIENCE_STALLS) * _STALL_SECONDS
#: A silent member may be replaced after this time: its connections time out, and then it is absent.
_ABSENT_SECONDS: Final = (IDLE_TIMEOUTS + 1 + ABSENT_TIMEOUTS) * _ELECTION_SECONDS
_HUNG_DISK: Final = 60_000  # the factor for the time of an fsync
_FRAMEWORK_FRACTION: Final = 0.5  # of the runs whose fault leaves the choice
_CALL_SECONDS: Final = 5.0  # the default timeout of a client
#: Longer than the fault phase of any run, including the health drill at its end.
_UNTIL_HEALING_MS: Final = 600_000
#: With these knobs, a few hundred kB reach the limits on a member's buffers.
_SMALL_BUFFERS: Final[Mapping[str, int]] = MappingProxyType({
    "max_inflight_bytes": 16_000,
    "peer.pending_bytes_max": 100_000,
    "backlog.unsaved_bytes_max": 40_000,
    "limits.propose_bytes": 2_000,
    "writes.backlog_bytes": 16_000,
    "commit.release_bytes": 96_000,
    "commit.pause_retention_bytes": 96_000,
    "commit.snapshot_retention_bytes": 96_000,
    "commit.tail_bytes": 64_000,
    "commit.quiet_bytes": 1_000,  # below the backlog, as in production
})  # fmt: skip
_EARLY_DEFRAGMENTATION: Final[Mapping[str, int]] = MappingProxyType({
    "defrag.delay_ms": 200,
    "defrag.bytes_min": 20_000,
})  # fmt: skip
#: A mirror of ``Shelves`` loads two pages, and the changes since the first may need two more responses.
_SMALL_PAGES: Final[Mapping[str, int]] = MappingProxyType({
    "table_keys.changes_max": 8,
    "table_keys.page_keys": 8,
})  # fmt: skip
_LOAD_RESPONSES: Final = 4
#: About 65 kB/s. One put fills the backlog, so a member holds back writes until its next backend commit.
_STEADY_LOAD: Final = BulkLoad(writers=1, value_bytes=20_000, pause_seconds=0.3)


class Conditions(msgspec.Struct, frozen=True, kw_only=True):
    """A lasting fault with everything that its bounds assume.

    Attributes:
        faults: ``conditions_of`` makes those without a duration last until healing.
        start_seconds: When the bounds begin to apply, because a quorum is healthy from then on.
        seconds: When they end: late enough for several rounds, and for one that exceeds its bound.
        faulty: The members that may serve no client.
        framework: The bounds of the application; None if the run has none.
        mirrors: The bounds of the workload ``mirrors``; None if the run lacks it.
        calls: The bounds of the workload ``remote-calls``; None if the run lacks it.
        load: The bulk writer, or None.
        knobs: Override those of the plan.
        options: ``MemberConfig`` fields for all members.
        checks_health: Whether the run ends with the health drill, which needs all members to be voters.
        needs_peers: Whether the members must start with ``peers``.
    """

    faults: tuple[Fault, ...]
    bounds: Bounds
    start_seconds: float = 0.0
    seconds: float = 8.0
    faulty: tuple[str, ...] = ()
    framework: FrameworkBounds | None = None
    mirrors: MirrorBounds | None = None
    calls: CallBounds | None = None
    load: BulkLoad | None = None
    knobs: Mapping[str, int] = {}
    options: Mapping[str, Any] = {}
    checks_health: bool = True
    needs_peers: bool = False

    @property
    def entry_bytes(self) -> int:
        """The size of the largest value that the clients write."""
        return PROBE_BYTES if self.load is None else self.load.value_bytes


_Generator: TypeAlias = Callable[[random.Random, tuple[str, ...]], Conditions]


def _long_round_trips(rng: random.Random, members: tuple[str, ...]) -> Conditions:
    """Members are 200 to 400 ms apart, and the election timeout is 10 times that delay."""
    delay_ms = rng.randrange(200, 401, 50)
    round_trip = 2 * 1.5 * delay_ms / 1000  # with the most jitter
    # A follower needs one round trip to the leader, and the leader one to a quorum. At each of the two, the
    # request may first wait for an earlier batch, and the earlier batch of the follower needs both.
    bound = _BASE_SECONDS + 6 * round_trip
    return Conditions(
        faults=(Fault(0, "wan-latency", amount=delay_ms),),
        bounds=Bounds(read_seconds=bound, write_seconds=bound),
        seconds=round(3 * bound),
        options={"heartbeat_interval_ms": delay_ms, "election_timeout_ms": 10 * delay_ms},
    )


def _narrow_links(rng: random.Random, members: tuple[str, ...]) -> Conditions:
    """The links between members carry 30 to 60 kB/s, and a bulk writer keeps 3 s of data in flight."""
    kilobytes_per_second = rng.randint(30, 60)
    rate = 1000 * kilobytes_per_second
    load = BulkLoad(writers=15, value_bytes=rate // 5, timeout_seconds=10.0)
    socket_bytes = rate // 20
    # Only the data that the kernel has accepted may delay a read: on each of its 4 hops, and on those of an
    # earlier batch. A follower may also have to receive one entry that the other members have committed.
    read_seconds = _BASE_SECONDS + (8 * socket_bytes + load.value_bytes) / rate
    # A write waits for the puts in flight on its way to the leader, and again on its way to the followers.
    queued_bytes = load.writers * load.value_bytes + len(members) * PROBE_BYTES
    return Conditions(
        faults=(Fault(0, "wan-bandwidth", amount=kilobytes_per_second),),
        bounds=Bounds(read_seconds=read_seconds, write_seconds=read_seconds + 2 * queued_bytes / rate),
        seconds=12.0,
        load=load,
        knobs={"socket.capacity": socket_bytes},
    )


def _blocked_direction(rng: random.Random, members: tuple[str, ...]) -> Conditions:
    """One member cannot send to one peer or to any, cannot receive, or accepts no connections."""
    member, peer = rng.sample(members, 2)
    faults = rng.choice((
        (Fault(0, "one-way", targets=(member, peer)),),
        (Fault(0, "mute", targets=(member,)),),
        (Fault(0, "deaf", targets=(member,)),),
        (Fault(0, "refuse", targets=(member,)), Fault(0, "reset-peers", targets=(member,))),
    ))  # fmt: skip
    return _without_one_member(faults)


def _member_down(rng: random.Random, members: tuple[str, ...]) -> Conditions:
    """One member is killed, paused or without power."""
    kind = rng.choice(("kill", "pause", "power-cut"))
    return _without_one_member((Fault(0, kind, targets=(rng.choice(members),)),))


def _without_one_member(faults: tuple[Fault, ...]) -> Conditions:
    """Once the other members have a leader, they must be as fast as a healthy cluster."""
    bounds = Bounds(
        read_seconds=_BASE_SECONDS,
        write_seconds=_BASE_SECONDS,
        failover_seconds=_FAILOVER_SECONDS,
        excused_members=1,
    )
    return Conditions(
        faults=faults,
        bounds=bounds,
        seconds=9.0,
        # If a member cannot send to the leader, either of them may lose its role.
        faulty=faults[0].targets,
        load=_STEADY_LOAD,
        knobs=_SMALL_BUFFERS,
    )


def _slow_disk(rng: random.Random, members: tuple[str, ...]) -> Conditions:
    """An fsync takes 100 to 300 times as long, on one member or on all."""
    factor = rng.randint(100, 300)
    fsync_seconds = factor * 0.0015  # the longest of ``SimDisk``
    targets = rng.choice((members, (rng.choice(members),)))
    # A write may wait for two backend commits, and then for two WAL writes each on the leader and on a
    # follower: the one in progress and its own. A read waits for the writes that others have committed.
    bound = _BASE_SECONDS + 6 * fsync_seconds
    return Conditions(
        faults=tuple(Fault(0, "slow-disk", targets=(name,), amount=factor) for name in targets),
        # The slowest member may fall behind the load, because the others form a quorum.
        bounds=Bounds(read_seconds=bound, write_seconds=bound, excused_members=1),
        seconds=10.0,
        faulty=targets if len(targets) == 1 else (),
        load=replace(_STEADY_LOAD, timeout_seconds=bound),
        knobs=_SMALL_BUFFERS,
    )


def _slow_copy(rng: random.Random, members: tuple[str, ...]) -> Conditions:
    """The members defragment by themselves, and each copy of a backend takes 3 to 4 s."""
    # The bound does not depend on the whole copy. A write may wait for two backend commits, and each of them
    # for one step.
    bound = _BASE_SECONDS + 2 * DEFRAGMENT_STEP_NS / 1e9
    return Conditions(
        faults=(Fault(0, "slow-copy", amount=rng.randint(3000, 4000)),),
        bounds=Bounds(read_seconds=bound, write_seconds=bound),
        seconds=12.0,
        load=_STEADY_LOAD,
        knobs={**_SMALL_BUFFERS, **_EARLY_DEFRAGMENTATION},
    )


def _slow_backend(rng: random.Random, members: tuple[str, ...]) -> Conditions:
    """Each backend commit of one member takes 4 to 6 s, while its WAL is fast."""
    fault = Fault(0, "slow-backend", targets=(rng.choice(members),), amount=rng.randint(4000, 6000))
    # A leader with a full backlog waits until it is unfit. Its transfer takes at most an election timeout.
    bound = _BASE_SECONDS + _STALL_SECONDS + _ELECTION_SECONDS
    return Conditions(
        faults=(fault,),
        bounds=Bounds(read_seconds=bound, write_seconds=bound, excused_members=1),
        faulty=fault.targets,
        load=_STEADY_LOAD,
        knobs=_SMALL_BUFFERS,
    )


def _small_disk(rng: random.Random, members: tuple[str, ...]) -> Conditions:
    """The disks hold about twice the quota, two thirds of which are in use, and the files are fragmented."""
    quota_bytes = 500_000
    kilobytes = round(rng.uniform(1.8, 1.9) * quota_bytes / 1000)
    return Conditions(
        faults=tuple(Fault(0, "small-disk", targets=(name,), amount=kilobytes) for name in members),
        # A member may reject writes, but it must respond, unless it is full before a quorum is.
        bounds=Bounds(
            read_seconds=_BASE_SECONDS,
            write_seconds=_BASE_SECONDS,
            failover_seconds=_ELECTION_SECONDS,
            excused_members=(len(members) - 1) // 2,
            may_be_full=True,
        ),
        seconds=10.0,
        load=BulkLoad(writers=1, keys=15, value_bytes=20_000, pause_seconds=0.15),
        knobs={
            **_SMALL_BUFFERS,
            **_EARLY_DEFRAGMENTATION,
            "quota_backend_bytes": quota_bytes,
            "backend.fragmented_percent": 100,
            "wal_segment_bytes": 16_384,
        },
    )


def _unfit_member(kind: str, amount: int, rng: random.Random, members: tuple[str, ...]) -> Conditions:
    """The leader, a follower or a learner has a fault that keeps it from storing or sending entries."""
    role = rng.choice(("leader", "leader", "follower", "learner"))
    if role == "learner":
        # Members accept a new one only after they have been connected for 4 s.
        preparation = Fault(4500, "grow", amount=2)
        target = member_names(len(members) + 1)[-1]
    else:
        preparation = _lead_by_first(members)
        target = members[0] if role == "leader" else members[1]
    bounds = Bounds(
        read_seconds=_BASE_SECONDS,
        write_seconds=_BASE_SECONDS,
        failover_seconds=_STALL_SECONDS + _FAILOVER_SECONDS if role == "leader" else 0.0,
        excused_members=0 if role == "learner" else 1,  # the rounds use only the voters
    )
    return Conditions(
        faults=(preparation, Fault(preparation.at + 1000, kind, targets=(target,), amount=amount)),
        bounds=bounds,
        seconds=15.0,
        faulty=(target,),
        load=_STEADY_LOAD,
        # The WAL's preallocated segment makes the reserve larger than what ``full-disk`` leaves free.
        knobs={**_SMALL_BUFFERS, "wal_segment_bytes": 2 << 20},
        checks_health=role != "learner",
    )


def _unfit_follower(kinds: Mapping[str, int], rng: random.Random, members: tuple[str, ...]) -> Conditions:
    """A follower has one of these kinds of fault, with its amount. It still receives heartbeats."""
    kind = rng.choice(list(kinds))
    return _with_framework(
        Conditions(
            faults=(_lead_by_first(members), Fault(1000, kind, targets=members[1:2], amount=kinds[kind])),
            bounds=Bounds(read_seconds=_BASE_SECONDS, write_seconds=_BASE_SECONDS, excused_members=1),
            faulty=members[1:2],
        )
    )


def _narrow_leader(rng: random.Random, members: tuple[str, ...]) -> Conditions:
    """The leader's links carry 10 to 20 kB/s, and the puts through one follower need much more."""
    kilobytes_per_second = rng.randint(10, 20)
    fault = Fault(1000, "bandwidth", targets=members[:1], amount=kilobytes_per_second)
    # One put of each writer takes 8 s in all, so they time out, although the leader commits one each second.
    load = BulkLoad(writers=8, value_bytes=1000 * kilobytes_per_second, pause_seconds=1.0)
    # The first puts meet their deadlines.
    blame_seconds = _CALL_SECONDS + _PATIENCE_SECONDS + _STALL_SECONDS
    # The log drains within the time of two calls, and then the puts in flight end.
    return _faulty_leader(members, fault, load, blame_seconds + 3 * _CALL_SECONDS)


def _leader_with_wrong_mtu(rng: random.Random, members: tuple[str, ...]) -> Conditions:
    """The leader loses large packets. Only one follower has large writes, so they never reach the log."""
    fault = Fault(1000, "mtu", targets=members[:1], amount=rng.randint(12_000, 16_000))
    return _faulty_leader(members, fault, _STEADY_LOAD, _UNFIT_SECONDS + _CALL_SECONDS)


def _faulty_leader(members: tuple[str, ...], fault: Fault, load: BulkLoad, seconds: float) -> Conditions:
    """The first member leads, and has a fault. After ``seconds``, the second must serve the load."""
    start_seconds = fault.at / 1000 + seconds
    return Conditions(
        faults=(_lead_by_first(members), fault),
        bounds=Bounds(read_seconds=_BASE_SECONDS, write_seconds=_BASE_SECONDS, excused_members=1),
        start_seconds=start_seconds,
        seconds=ceil(start_seconds + _CALL_SECONDS),
        faulty=fault.targets,
        load=replace(load, timeout_seconds=_CALL_SECONDS, member=1, head_start_seconds=seconds),
    )


def _rollout(rng: random.Random, members: tuple[str, ...]) -> Conditions:
    """The members restart with the next version of a class, while one of them is down or unfit."""
    conditions = _unfit_follower({"kill": 0, "no-appends": 0, "slow-disk": _HUNG_DISK}, rng, members)
    restart = Fault(conditions.faults[-1].at + 1000, "rolling-restart", amount=1)
    # The restart of each healthy member may leave no quorum, and need an election.
    return _after_change(conditions, restart, len(members) * _STALL_SECONDS + _FAILOVER_SECONDS, rollout=True)


def _replacement(rng: random.Random, members: tuple[str, ...]) -> Conditions:
    """An empty node replaces a member, while another is unfit. The remaining voters must store entries."""
    kinds = {"no-reads": 0} if len(members) < 5 else {"kill": 0, "no-appends": 0, "slow-disk": _HUNG_DISK}
    conditions = _unfit_follower(kinds, rng, members)
    wipe = Fault(conditions.faults[-1].at + 1000, "replace", targets=members[-1:])
    conditions = _after_change(conditions, wipe, _ABSENT_SECONDS + _FAILOVER_SECONDS, replaced=members[-1])
    return replace(conditions, needs_peers=True)


def _after_change(conditions: Conditions, change: Fault, seconds: float, **checks: Any) -> Conditions:
    """Add a change that needs up to ``seconds``. ``checks`` are fields of ``FrameworkBounds``."""
    assert conditions.framework is not None
    start_seconds = change.at / 1000 + seconds
    return replace(
        conditions,
        faults=(*conditions.faults, change),
        start_seconds=start_seconds,
        seconds=start_seconds + conditions.framework.gap_seconds + 1,
        framework=replace(conditions.framework, **checks),
        checks_health=False,
    )


def _hung_voter(rng: random.Random, members: tuple[str, ...]) -> Conditions:
    """An empty node tries to replace an absent member. That returns, and is needed, because disks hang."""
    absent = members[-1]
    hung = members[1 : (len(members) + 1) // 2]
    # The compactor replaces a file after 16 and after 30 s. With a hung disk, that blocks the whole simulated
    # host, which then no longer confirms the leader. So the disks hang between these times.
    hangs_at_ms = 8000 + round(1000 * _ABSENT_SECONDS)
    returns_at_ms = hangs_at_ms + rng.randint(3000, 5000)
    faults = [
        _lead_by_first(members),
        Fault(1000, "isolate", returns_at_ms - 1000, (absent,)),
        *(Fault(hangs_at_ms, "slow-disk", targets=(name,), amount=_HUNG_DISK) for name in hung),
    ]
    if len(members) % 2:  # otherwise the others are a quorum without it, and may replace it
        faults.append(Fault(hangs_at_ms + 100, "same-name", targets=(absent,)))
    bounds = Bounds(
        read_seconds=_BASE_SECONDS,
        write_seconds=_BASE_SECONDS,
        failover_seconds=_FAILOVER_SECONDS,
        excused_members=len(hung),
    )
    return Conditions(
        faults=tuple(faults),
        bounds=bounds,
        start_seconds=returns_at_ms / 1000,
        seconds=returns_at_ms / 1000 + _FAILOVER_SECONDS + 2,
        faulty=hung,
        checks_health=False,
        needs_peers=True,
    )


def _lead_by_first(members: tuple[str, ...]) -> Fault:
    return Fault(0, "move-leader", targets=members[:1])


def _ttl_for(conditions: Conditions) -> int:
    """Return the seconds of a lease that a healthy node can renew in time."""
    election_seconds = conditions.options.get("election_timeout_ms", 1000 * _ELECTION_SECONDS) / 1000
    return ceil(max(3 * election_seconds, conditions.bounds.write_seconds))


def _with_framework(conditions: Conditions) -> Conditions:
    """Add the application, derive its bounds, and delay the faults until its nodes have their tasks."""
    bounds = conditions.bounds
    ttl = _ttl_for(conditions)
    # The longest operation is a short job: its submission, its assignment, its command, and the event.
    gap_seconds = PAUSE_SECONDS + 4 * bounds.write_seconds + bounds.failover_seconds
    if conditions.faulty:
        gap_seconds += _UNFIT_SECONDS + ttl
    faults = tuple(replace(fault, at=fault.at + round(1000 * SETUP_SECONDS)) for fault in conditions.faults)
    start_seconds = conditions.start_seconds + SETUP_SECONDS
    last_change_seconds = max(start_seconds, faults[-1].at / 1000)
    return replace(
        conditions,
        faults=faults,
        start_seconds=start_seconds,
        seconds=ceil(max(SETUP_SECONDS + conditions.seconds, last_change_seconds + gap_seconds + 1)),
        framework=FrameworkBounds(
            gap_seconds=gap_seconds,
            ttl=ttl,
            call_seconds=max(_CALL_SECONDS, bounds.write_seconds),
            faulty=conditions.faulty,
        ),
    )


def with_mirrors(conditions: Conditions) -> Conditions:
    """Add the bounds of the workload ``mirrors``, and extend the run until a mirror can exceed them."""
    bounds = conditions.bounds
    max_age = 2 * bounds.read_seconds  # the age reaches the time of two confirmations
    call_seconds = 2 * max_age
    # While it loads, a mirror leaves a member only at the client's timeout.
    search_seconds = bounds.failover_seconds + len(conditions.faulty) * call_seconds
    gap_seconds = search_seconds + _LOAD_RESPONSES * bounds.read_seconds
    last_change_seconds = max(conditions.start_seconds, conditions.faults[-1].at / 1000)
    return replace(
        conditions,
        seconds=ceil(max(conditions.seconds, last_change_seconds + max_age + gap_seconds + 1)),
        knobs={**conditions.knobs, **_SMALL_PAGES},
        mirrors=MirrorBounds(
            gap_seconds=gap_seconds, max_age=max_age, call_seconds=call_seconds, faulty=conditions.faulty
        ),
    )


def with_calls(conditions: Conditions) -> Conditions:
    """Add the bounds of the workload ``remote-calls``, and extend the run until calls can exceed them."""
    bounds = conditions.bounds
    ttl = _ttl_for(conditions)
    # The slowest key is one of ``spread``: a lease, a listing, a claim, and the row of its instance.
    gap_seconds = PROBE_SECONDS + 4 * bounds.write_seconds + bounds.failover_seconds
    if conditions.faulty:
        gap_seconds += _UNFIT_SECONDS + ttl
    last_change_seconds = max(conditions.start_seconds, conditions.faults[-1].at / 1000)
    seconds = ceil(max(conditions.seconds, last_change_seconds + gap_seconds + 1))
    if bounds.may_be_full:  # a full cluster gives no key an owner
        gap_seconds = inf
        seconds = ceil(conditions.seconds)
    call_seconds = max(_CALL_SECONDS, bounds.write_seconds)
    calls = CallBounds(gap_seconds=gap_seconds, ttl=ttl, call_seconds=call_seconds, faulty=conditions.faulty)
    return replace(conditions, seconds=seconds, calls=calls)


#: The lasting faults by name, in the order in which a default campaign uses them. The first seven have
#: effects that a short fault lacks, and the two cheapest of them come first.
LASTING_FAULTS: Final[Mapping[str, _Generator]] = MappingProxyType({
    "long-round-trips": _long_round_trips,
    "slow-backend": _slow_backend,
    "narrow-links": _narrow_links,
    "large-packet-loss": partial(_unfit_member, "mtu", 1400),
    "slow-copy": _slow_copy,
    "full-disk": partial(_unfit_member, "small-disk", 200),
    "small-disk": _small_disk,
    "member-down": _member_down,
    "slow-disk": _slow_disk,
    "blocked-direction": _blocked_direction,
    "hung-backend": partial(_unfit_member, "slow-backend", 30_000),
    "hung-wal": partial(_unfit_member, "slow-disk", _HUNG_DISK),
    "cannot-catch-up": partial(_unfit_follower, {"no-appends": 0, "slow-apply": 12_000}),
    "cannot-confirm-reads": partial(_unfit_follower, {"no-reads": 0}),
    "hung-voter": _hung_voter,
    "rollout": _rollout,
    "replacement": _replacement,
    "narrow-leader": _narrow_leader,
    "leader-with-wrong-mtu": _leader_with_wrong_mtu,
})  # fmt: skip


def conditions_of(name: str, seed: int, nodes: int) -> Conditions:
    """Return the conditions of one run. Deterministic in its arguments.

    Raises:
        ValueError: The name is unknown, or a cluster of ``nodes`` members tolerates no failure.
    """
    if name not in LASTING_FAULTS:
        raise ValueError(unknown_name_message("lasting fault", name, LASTING_FAULTS))
    if nodes < MEMBERS_MIN:
        raise ValueError(f"a lasting fault needs at least {MEMBERS_MIN} members, got {nodes}")
    conditions = LASTING_FAULTS[name](stream(seed, "lasting/conditions"), member_names(nodes))
    # An application cannot work in a full cluster.
    may_add_framework = conditions.framework is None and not conditions.bounds.may_be_full
    if may_add_framework and stream(seed, "lasting/framework").random() < _FRAMEWORK_FRACTION:
        conditions = _with_framework(conditions)
    faults = tuple(
        replace(fault, duration=fault.duration or _UNTIL_HEALING_MS) for fault in conditions.faults
    )
    # No run fills a segment of this size either, and each trial recovery reads a whole one.
    knobs = {"wal_segment_bytes": 4 << 20, **conditions.knobs}
    return replace(conditions, faults=faults, knobs=knobs)
