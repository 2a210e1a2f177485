"""Fault scenarios: sequences of faults that real bugs needed, with random timing and targets.

Independent random faults rarely occur in the required order. A schedule combines 2 to 5 scenarios, which may
overlap. Faults at failpoints have scenarios too: the faults and knobs that make a member reach the failpoint.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import cycle
from types import MappingProxyType
from typing import Final

from msgspec.structs import replace

from tercet.net.common.failpoint_names import POINTS
from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import AT_POINTS, KINDS, LEADER, Fault, Schedule, failpoint_of, generate_fault
from tercet.sim.faults.kind import INSTANT
from tercet.sim.faults.knobs import SHORT_LOG

#: The failpoints that simulated members reach. They never migrate etcd's data.
FAILPOINTS: Final = tuple(name for name in POINTS if not name.startswith("adopt."))
FAILPOINT_FAULTS: Final = tuple(f"{kind}:{point}" for kind in AT_POINTS for point in FAILPOINTS)
#: Prefixes of the failpoints that only a starting member reaches, and of those that every write reaches.
_STARTUP_FAILPOINTS: Final = ("start.", "wal.recover.")
_FREQUENT_FAILPOINTS: Final = ("committer.commit.", "loop.", "wal.append.")
_FAILPOINT_WINDOW_MS: Final = 4000
_STALLED_DISK_FACTOR: Final = 20_000  # slows an fsync so much that it outlasts the scenario's next crash
#: With these knobs, a member defragments soon after every compaction.
_EAGER_DEFRAGMENTATION: Final = {
    "defrag.delay_ms": 20,
    "defrag.bytes_min": 1,
    "defrag.percent_min": 0,
    "backend.defragment_step_bytes": 8_192,
}

#: Takes a random generator, the members, and the time in ms at which the scenario starts.
Scenario = Callable[[random.Random, Sequence[str], int], list[Fault]]


def _unsynced_majority(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Slow down a majority of the disks, then cut the power. Acknowledged writes must be durable."""
    spared = rng.choice(nodes)
    slowdown = rng.choice((20, 60, 200))
    duration_ms = rng.randint(600, 2500)
    slow = [Fault(at, "slow-disk", duration_ms, (name,), slowdown) for name in nodes if name != spared]
    cut_at = at + rng.randint(200, duration_ms)
    if rng.random() < 0.5:
        return [*slow, Fault(cut_at, "power-cut-all", rng.randint(100, 1500))]
    # Alternatively, isolate the only member with a fast disk, so that the others must recover alone.
    victims = [name for name in nodes if name != spared]
    power_cuts = [Fault(cut_at, "power-cut", rng.randint(200, 800), (name,)) for name in victims]
    return [
        *slow,
        *power_cuts,
        Fault(cut_at + rng.randint(0, 60), "isolate", rng.randint(1500, 4000), (spared,)),
    ]


def _deposed(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Isolate the leader repeatedly, each time long enough for a new election."""
    faults = []
    time = at
    for _ in range(rng.randint(2, 4)):
        faults.append(Fault(time, "isolate-leader", rng.randint(1200, 3500), (LEADER,)))
        time += rng.randint(1200, 3000)
    return faults


def _divergent_log(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Let a leader append unreplicated entries, crash, and restart with a log that conflicts."""
    duration_ms = rng.randint(1500, 4000)
    crash_at = at + rng.randint(100, 900)
    crash_kind = rng.choice(("kill", "power-cut"))
    down_ms = rng.randint(300, 2500)
    victim = rng.choice((LEADER, *nodes))
    return [
        Fault(at, "mute", duration_ms, (LEADER,)),
        Fault(crash_at, crash_kind, down_ms, (victim,)),
        Fault(crash_at + rng.randint(300, 2000), "isolate-leader", rng.randint(1200, 3000), (LEADER,)),
    ]


def _split_vote(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Pause the leader, delay the other members' messages, and crash one of them during the election."""
    others = rng.sample(list(nodes), min(2, len(nodes)))
    return [
        Fault(at, "pause", rng.randint(1500, 4000), (LEADER,)),
        *(Fault(at, "latency", 3000, (name,), rng.randint(20, 100)) for name in others),
        Fault(at + rng.randint(900, 2200), "power-cut", rng.randint(100, 700), (rng.choice(others),)),
    ]


def _rolling_crash(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Crash each member in turn at a disk operation and restart it quickly."""
    order = rng.sample(list(nodes), len(nodes))
    faults = []
    for position, name in enumerate(order):
        start = at + position * rng.randint(100, 700)
        down_ms = rng.randint(100, 600)
        faults.append(Fault(start, "crash-at-disk", down_ms, (name,), amount=rng.randint(1, 40)))
    return faults


def _stale_reader(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Hide a new election from the leader while its clock drifts."""
    duration_ms = rng.randint(2000, 5000)
    return [
        Fault(at, "clock-rate", duration_ms, (LEADER,), rng.choice((-50_000, 50_000))),
        Fault(at, rng.choice(("isolate-leader", "deaf", "pause")), duration_ms, (LEADER,)),
    ]


def _late_messages(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Hold back messages and deliver them in a burst under a new leader."""
    victim = rng.choice(nodes)
    duration_ms = rng.randint(1500, 3500)
    return [
        Fault(at, "clog", duration_ms, (victim,)),
        Fault(at + rng.randint(0, 500), "isolate-leader", duration_ms, (LEADER,)),
        Fault(at + duration_ms, "reset", 0, (rng.choice(nodes),)),
    ]


def _left_behind(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Let a member fall behind until it needs a snapshot, and possibly crash it during the installation."""
    victim = rng.choice(nodes)
    duration_ms = rng.randint(4000, 7000)
    kind = rng.choice(("isolate", "power-cut", "kill", "deaf", "cut-snapshot"))
    faults = [Fault(at, kind, duration_ms, (victim,), rng.randint(1, 4) if KINDS[kind].unit else 0)]
    if rng.random() < 0.5:
        second_kind = rng.choice(("crash-at-rare-point", "crash-at-disk", "isolate", "reset"))
        amount = rng.randint(1, 8) if KINDS[second_kind].unit else 0
        duration = 0 if KINDS[second_kind].durations == INSTANT else rng.randint(500, 2500)
        faults.append(Fault(at + duration_ms + rng.randint(0, 400), second_kind, duration, (victim,), amount))
    if rng.random() < 0.4:
        compact_at = at + rng.randint(0, duration_ms)
        faults.append(Fault(compact_at, "compact", rng.randint(500, 2500), (victim,), rng.randint(0, 20)))
    return faults


def _two_snapshots(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Have new leaders send further snapshots while a lagging member installs the first on a slow disk."""
    victim = rng.choice(nodes)
    others = [name for name in nodes if name != victim] or nodes
    returns_at = at + rng.randint(1500, 2500)
    slowdown = rng.choice((1000, 2000, 3000))  # also about the ms that an fsync then takes
    first_transfer = returns_at + rng.randint(300, slowdown)
    interval = rng.randint(slowdown // 2, slowdown)
    transfer_times = range(first_transfer, returns_at + 4000, interval)
    faults = [
        Fault(at, rng.choice(("isolate", "kill", "deaf")), returns_at - at, (victim,)),
        Fault(returns_at, "slow-disk", 5000, (victim,), slowdown),
    ]
    for time, new_leader in zip(transfer_times, cycle(others)):
        faults.append(Fault(time, "move-leader", 0, (new_leader,)))
    return faults


def _snapshot_then_lead(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Make a member leader right after it catches up by snapshot, so that it lacks leader-tracked state."""
    victim = rng.choice(nodes)
    returns_at = at + rng.randint(1500, 4000)
    transfer_times = (returns_at + rng.randint(300, 1200), returns_at + rng.randint(1200, 3000))
    return [
        Fault(at, "black-hole", returns_at - at, (victim,)),
        *(Fault(time, "move-leader", 0, (victim,)) for time in transfer_times),
    ]


def _compacting(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Compact repeatedly while a member crashes or is defragmented."""
    duration_ms = rng.randint(1500, 4000)
    victim = rng.choice(nodes)
    faults = [Fault(at, "compact", duration_ms, (rng.choice(nodes),), rng.choice((0, 0, 1, 5, 20)))]
    for _ in range(rng.randint(1, 3)):
        kind = rng.choice(("kill", "power-cut", "crash-at-rare-point", "defragment", "crash-at-disk"))
        amount = rng.randint(1, 20) if KINDS[kind].unit else 0
        duration = 0 if KINDS[kind].durations == INSTANT else rng.randint(200, 1200)
        faults.append(Fault(at + rng.randint(0, duration_ms), kind, duration, (victim,), amount))
    return faults


def _crash_at_commit(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Crash members around the time at which they commit their applied state to disk."""
    victims = rng.choices(list(nodes), k=rng.randint(2, 5))
    faults = []
    for position, name in enumerate(victims):
        start = at + position * rng.randint(100, 900)
        kind = rng.choice(("crash-at-point", "crash-at-point", "crash-in-sync", "kill", "power-cut"))
        down_ms = rng.randint(100, 500)
        faults.append(Fault(start, kind, down_ms, (name,), amount=rng.randint(1, 30)))
    return faults


def _power_loss_all(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Cut the power of all members, together or in sequence, while their disks are slow."""
    slowdown = rng.choice((20, 200))
    slow = [Fault(at, "slow-disk", rng.randint(500, 3000), (name,), slowdown) for name in nodes]
    cut_at = at + rng.randint(100, 500)
    if rng.random() < 0.5:
        return [*slow, Fault(cut_at, "power-cut-all", rng.randint(100, 800))]
    power_cuts = [
        Fault(cut_at + rng.randint(0, 300), "power-cut", rng.randint(100, 800), (name,)) for name in nodes
    ]
    return [*slow, *power_cuts]


def _trusted_page_cache(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Kill a majority during slow fsyncs, restart it, then cut its power and isolate another member.

    A killed member finds its unsynced writes in the page cache. If it relies on them without an fsync, the
    power cut loses them. The isolated member cannot supply them again.
    """
    victims = rng.sample(list(nodes), len(nodes) // 2 + 1)
    others = [name for name in nodes if name not in victims]
    spared = (rng.choice(others),) if others else ()
    crash_at = at + rng.randint(300, 900)
    returns_at = crash_at + rng.randint(40, 150)
    cut_at = returns_at + rng.randint(60, 500)
    faults: list[Fault] = []
    for name in victims:
        faults += [
            Fault(at, "slow-disk", crash_at + 5 - at, (name,), _STALLED_DISK_FACTOR),
            Fault(crash_at, "kill", returns_at - crash_at, (name,)),
            Fault(returns_at + rng.randint(1, 30), "slow-disk", 2000, (name,), _STALLED_DISK_FACTOR),
            Fault(cut_at, "power-cut", rng.randint(100, 400), (name,)),
        ]
    alone = Fault(cut_at + rng.randint(0, 30), "isolate", rng.randint(1500, 4000), spared)
    return [*faults, alone] if spared else faults  # with fewer than 3 members, none is spared


def _leader_transfers(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Transfer leadership repeatedly at short intervals."""
    interval = rng.randint(1500, 5000)
    times = range(at, at + interval * rng.randint(2, 6), interval)
    return [Fault(time, "move-leader", 0, (rng.choice(nodes),)) for time in times]


def _transfer_to_dead(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Transfer leadership to a member that stays down or unreachable for a long time."""
    victim = rng.choice(nodes)
    duration_ms = rng.randint(3000, 6000)
    kind = rng.choice(("kill", "power-cut", "pause", "isolate"))
    transfer_times = [at + rng.randint(50, 1500) for _ in range(rng.randint(1, 2))]
    transfers = [Fault(time, "move-leader", 0, (victim,)) for time in transfer_times]
    return [Fault(at, kind, duration_ms, (victim,)), *transfers]


def _old_terms(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Change leaders while logs are truncated, then restart members, which must recover their terms."""
    faults = []
    time = at
    for _ in range(rng.randint(2, 4)):
        if rng.random() < 0.5:
            faults.append(Fault(time, "move-leader", 0, (rng.choice(nodes),)))
        else:
            faults.append(Fault(time, "isolate-leader", rng.randint(1200, 2500), (LEADER,)))
        time += rng.randint(800, 2500)
    kind = rng.choice(("kill", "power-cut"))
    restarts = rng.sample(list(nodes), rng.randint(1, len(nodes)))
    for position, name in enumerate(restarts):
        faults.append(Fault(time + 150 * position, kind, 100, (name,)))
    return faults


def _leader_flap(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Isolate a leader with work in flight, and make it leader again before that work is finished.

    Before that, it leads for longer than the TTL of a short lease.
    """
    victim = rng.choice(nodes)
    cut_at = at + rng.randint(2300, 3200)
    returns_at = cut_at + rng.randint(2200, 2800)
    # One transfer of each pair may fail.
    transfer_times = (at, at + 400, returns_at + rng.randint(300, 500), returns_at + 900)
    transfers = [Fault(time, "move-leader", 0, (victim,)) for time in transfer_times]
    return [*transfers, Fault(cut_at, "isolate", returns_at - cut_at, (victim,))]


def _stale_leader(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Leave a deposed leader unaware of its successor by stalling it or cutting it off from its peers."""
    kind = rng.choice(("mute", "isolate-leader", "pause", "slow-disk"))
    duration_ms = rng.randint(2500, 5000)
    return [Fault(at, kind, duration_ms, (LEADER,), 200 if KINDS[kind].unit else 0)]


def _auth_enable_lag(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Enable authentication while a member lags, then crash and restart a member."""
    victim = rng.choice(nodes)
    lag_kind = rng.choice(("isolate", "clog", "slow-disk", "latency"))
    lag = Fault(at, lag_kind, rng.randint(500, 2500), (victim,), amount=rng.randint(20, 100))
    enable_auth = Fault(at + rng.randint(0, 600), "auth", rng.randint(1500, 4000))
    crash_at = at + rng.randint(600, 3000)
    crash = Fault(crash_at, rng.choice(("kill", "power-cut")), rng.randint(200, 900), (rng.choice(nodes),))
    return [lag, enable_auth, crash]


def _slow_watchers(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Slow down delivery to a member's clients while old revisions are compacted."""
    victim = rng.choice(nodes)
    duration_ms = rng.randint(1500, 5000)
    kind = rng.choice(("clog", "bandwidth", "pause", "slow-cpu"))
    amount = {"bandwidth": 10, "slow-cpu": rng.randint(500, 5000)}.get(kind, 0)
    return [
        Fault(at, kind, duration_ms, (victim,), amount),
        Fault(at + rng.randint(0, 1000), "compact", duration_ms, (rng.choice(nodes),), rng.choice((0, 1, 5))),
    ]


def _membership_churn(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Add, remove and replace members while another member fails."""
    growth = Fault(at, "grow", rng.randint(1500, 4000), amount=rng.randint(0, 1))
    replacement = Fault(at + rng.randint(500, 4000), "replace", targets=(rng.choice((LEADER, *nodes)),))
    fails_at = at + rng.randint(0, 3000)
    kind = rng.choice(("kill", "power-cut", "isolate"))
    failure = Fault(fails_at, kind, rng.randint(300, 1500), (rng.choice(nodes),))
    return [growth, replacement, failure]


def _unsynced_truncate(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Isolate a leader that has unsynced entries, so that its successor overwrites the last of them."""
    cut_at = at + rng.randint(600, 1200)
    duration_ms = rng.randint(1500, 3000)
    return [
        Fault(at, "slow-disk", 300, (LEADER,), 200),  # makes it stop writing inline in its loop
        Fault(at + 300, "slow-disk", duration_ms + 2500, (LEADER,), rng.choice((2000, 5000))),
        Fault(cut_at, "isolate-leader", duration_ms, (LEADER,)),
    ]


def _commit_lag(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Withhold the commit index from followers, then elect one of them and delay its first entry."""
    faults = []
    time = at
    for _ in range(rng.randint(1, 3)):
        silence_ms = rng.randint(200, 800)
        faults += [
            Fault(time, "no-heartbeats", silence_ms, (LEADER,)),
            Fault(time + silence_ms - 50, "isolate-leader", rng.randint(1500, 2500), (LEADER,)),
            *(Fault(time + silence_ms, "slow-disk", 2500, (name,), rng.choice((200, 500))) for name in nodes),
        ]
        time += silence_ms + rng.randint(2500, 3500)
    return faults


def _slow_read_index(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Delay the leader's ReadIndex confirmations while writes continue."""
    faults = []
    time = at
    for _ in range(rng.randint(3, 6)):
        silence_ms = rng.randint(200, 800)
        faults.append(Fault(time, "no-heartbeats", silence_ms, (LEADER,)))
        time += silence_ms + rng.randint(50, 800)
    return faults


SCENARIOS: Final[Mapping[str, Scenario]] = MappingProxyType(
    {
        "unsynced-majority": _unsynced_majority,
        "deposed": _deposed,
        "divergent-log": _divergent_log,
        "split-vote": _split_vote,
        "rolling-crash": _rolling_crash,
        "stale-reader": _stale_reader,
        "late-messages": _late_messages,
        "left-behind": _left_behind,
        "compacting": _compacting,
        "crash-at-commit": _crash_at_commit,
        "power-loss-all": _power_loss_all,
        "trusted-page-cache": _trusted_page_cache,
        "leader-transfers": _leader_transfers,
        "transfer-to-dead": _transfer_to_dead,
        "old-terms": _old_terms,
        "leader-flap": _leader_flap,
        "stale-leader": _stale_leader,
        "auth-enable-lag": _auth_enable_lag,
        "slow-watchers": _slow_watchers,
        "two-snapshots": _two_snapshots,
        "snapshot-then-lead": _snapshot_then_lead,
        "membership-churn": _membership_churn,
        "unsynced-truncate": _unsynced_truncate,
        "commit-lag": _commit_lag,
        "slow-read-index": _slow_read_index,
    }
)


#: The scenarios that have an effect on a single member.
LOCAL_SCENARIOS: Final = ("rolling-crash", "power-loss-all", "crash-at-commit", "compacting", "slow-watchers")


def draw_scenarios(
    seed: int, nodes: tuple[str, ...], seconds: float, names: tuple[str, ...] = tuple(SCENARIOS)
) -> Schedule:
    """Generate a schedule of scenarios over ``seconds`` of virtual time. Deterministic in its arguments."""
    rng = stream(seed, "scenarios")
    total_ms = int(seconds * 1000)
    selected = rng.sample(names, rng.randint(1, min(3, len(names))))
    faults: list[Fault] = []
    for _ in range(rng.randint(2, 5)):
        at = rng.randrange(max(1, total_ms - 1500))
        faults += SCENARIOS[rng.choice(selected)](rng, nodes, at)
    return tuple(sorted(fault for fault in faults if fault.at < total_ms))


def needs_snapshot(kind: str) -> bool:
    """Return whether a fault's failpoint is reached only while a snapshot is transferred or installed."""
    return failpoint_of(kind).startswith(("snapshot.", "committer.install.", "wal.restart."))


def reach_failpoint(rng: random.Random, kind: str, nodes: Sequence[str], target: str, at: int) -> list[Fault]:
    """Return a fault of a kind such as ``disk-errors:NAME``, and the faults that lead to that failpoint."""
    point = failpoint_of(kind)
    start = at + rng.randint(100, 600)
    # Only the random amount of this fault is used, so its times do not matter.
    amount = generate_fault(rng, kind, tuple(nodes), total_ms=1).amount
    fault = Fault(start, kind, _FAILPOINT_WINDOW_MS, (target,), amount)
    if KINDS[kind].symptom == "power-cut" and not point.startswith(_FREQUENT_FAILPOINTS):
        fault = replace(fault, amount=1)  # crash at the first hit, because there may be no second one
    if point.startswith(_STARTUP_FAILPOINTS):
        # Kill the member, and arm the failpoint while it is down, so that its restart reaches it.
        return [Fault(start, "kill", 200, (target,)), replace(fault, at=start + 100)]
    if point.startswith("committer.defragment."):
        return [fault, Fault(start + 1, "defragment", 0, (target,))]
    if point.startswith("committer.purge."):
        return [fault, Fault(start + 500, "compact", 1000, (target,))]
    if needs_snapshot(kind):
        # The target falls behind in the black hole, and then needs a snapshot from the leader.
        host = LEADER if point.startswith("snapshot.send.") else target
        return [replace(fault, targets=(host,)), Fault(start, "black-hole", 2500, (target,))]
    return [fault]


def knobs_for_faults(schedule: Iterable[Fault], scenarios: Sequence[str] = ()) -> dict[str, int]:
    """Return the knobs without which these faults and scenarios would rarely have their effect."""
    knobs: dict[str, int] = {}
    if "left-behind" in scenarios or "two-snapshots" in scenarios:
        knobs |= SHORT_LOG
    if "two-snapshots" in scenarios:  # one chunk, so that the transfer completes on a slow disk
        knobs["snapshot.chunk_bytes"] = 1 << 20
    if "compacting" in scenarios:  # the members also defragment by themselves, between the crashes
        knobs |= _EAGER_DEFRAGMENTATION
    for fault in schedule:
        if fault.kind in KINDS:  # ``require_valid_plan`` reports a misspelled kind
            knobs |= KINDS[fault.kind].knobs
        point = fault.event or failpoint_of(fault.kind)
        needs_segment_turnover = ".rotate." in point or ".release." in point
        if needs_segment_turnover:
            knobs |= SHORT_LOG
        if point.startswith("snapshot."):  # many chunks, so that a fault can strike in the middle
            knobs |= {
                "snapshot.chunk_bytes": 500,
                "snapshot.commit_chunks": 1,
            }
        if fault.kind == "cut-snapshot" or point.startswith("snapshot."):
            # With one attempt, an interrupted transfer fails. With more, it resumes. This function has no
            # random generator, so the fault's random start time selects the former in a third of the runs.
            has_single_attempt = fault.at % 3 == 0
            knobs["snapshot.attempts_max"] = 1 if has_single_attempt else 5
        if point.startswith("committer.purge."):
            knobs["compaction_batch_limit"] = 2
    return knobs
