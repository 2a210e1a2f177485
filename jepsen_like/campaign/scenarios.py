"""Fault scenarios: sequences of faults that real bugs needed, with random timing and targets.

Independent random faults rarely occur in the required order. A schedule combines 2 to 5 scenarios, which may
overlap, and occasionally other faults.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Final

from tercet.core.suggest import no_such
from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import KINDS, LEADER, Fault, Schedule, draw_fault, kinds_named

__all__ = ["SCENARIOS", "draw_in_turn", "draw_scenarios", "draw_suited", "scenarios_named"]

#: Fraction of runs with ``fault-at-rare-point``. It is high because most rare events occur in few runs.
_TROUBLED: Final = 0.3

Scenario = Callable[[random.Random, Sequence[str], int], list[Fault]]


def _unsynced_majority(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Slow down a majority of the disks, then cut the power. Acknowledged writes must be durable."""
    spared = draw.choice(nodes)
    times = draw.choice((20, 60, 200))
    length = draw.randint(600, 2500)
    slow = [Fault(at, "slow-disk", length, (name,), times) for name in nodes if name != spared]
    cut = at + draw.randint(200, length)
    if draw.random() < 0.5:
        return [*slow, Fault(cut, "power-cut-all", draw.randint(100, 1500))]
    others = [name for name in nodes if name != spared]
    fallen = [Fault(cut, "power-cut", draw.randint(200, 800), (name,)) for name in others]
    return [*slow, *fallen, Fault(cut + draw.randint(0, 60), "isolate", draw.randint(1500, 4000), (spared,))]


def _deposed(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Isolate the leader repeatedly, each time long enough for a new election."""
    faults, time = [], at
    for _ in range(draw.randint(2, 4)):
        faults.append(Fault(time, "isolate-leader", draw.randint(1200, 3500), (LEADER,)))
        time += draw.randint(1200, 3000)
    return faults


def _lonely_tail(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Let a leader append unreplicated entries, crash, and restart with a log that conflicts."""
    length = draw.randint(1500, 4000)
    fall = at + draw.randint(100, 900)
    return [
        Fault(at, "mute", length, (LEADER,)),
        Fault(
            fall,
            draw.choice(("kill", "power-cut")),
            draw.randint(300, 2500),
            (draw.choice((LEADER, *nodes)),),
        ),
        Fault(fall + draw.randint(300, 2000), "isolate-leader", draw.randint(1200, 3000), (LEADER,)),
    ]


def _split_vote(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Pause the leader, delay the other members' messages, and crash one of them during the election."""
    others = draw.sample(list(nodes), min(2, len(nodes)))
    return [
        Fault(at, "pause", draw.randint(1500, 4000), (LEADER,)),
        *(Fault(at, "latency", 3000, (name,), draw.randint(20, 100)) for name in others),
        Fault(at + draw.randint(900, 2200), "power-cut", draw.randint(100, 700), (draw.choice(others),)),
    ]


def _falling_in_turn(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Crash each member in turn at a disk operation and restart it quickly."""
    order = draw.sample(list(nodes), len(nodes))
    return [
        Fault(
            at + place * draw.randint(100, 700),
            "crash-at-disk",
            draw.randint(100, 600),
            (name,),
            draw.randint(1, 40),
        )
        for place, name in enumerate(order)
    ]


def _stale_reader(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Hide a new election from the leader while its clock drifts."""
    length = draw.randint(2000, 5000)
    return [
        Fault(at, "clock-rate", length, (LEADER,), draw.choice((-50_000, 50_000))),
        Fault(at, draw.choice(("isolate-leader", "deaf", "pause")), length, (LEADER,)),
    ]


def _late_messages(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Hold back messages and deliver them in a burst under a new leader."""
    victim = draw.choice(nodes)
    length = draw.randint(1500, 3500)
    return [
        Fault(at, "clog", length, (victim,)),
        Fault(at + draw.randint(0, 500), "isolate-leader", length, (LEADER,)),
        Fault(at + length, "reset", 0, (draw.choice(nodes),)),
    ]


def _left_behind(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Let a member fall behind until it needs a snapshot, and possibly crash it during the installation."""
    victim = draw.choice(nodes)
    length = draw.randint(4000, 7000)
    kind = draw.choice(("isolate", "power-cut", "kill", "deaf", "cut-snapshot"))
    faults = [Fault(at, kind, length, (victim,), draw.randint(1, 4) if kind == "cut-snapshot" else 0)]
    if draw.random() < 0.5:
        again = draw.choice(("crash-at-rare-point", "crash-at-disk", "isolate", "reset"))
        amount = draw.randint(1, 8) if again.startswith("crash") else 0
        pause = 0 if again == "reset" else draw.randint(500, 2500)
        faults.append(Fault(at + length + draw.randint(0, 400), again, pause, (victim,), amount))
    if draw.random() < 0.4:
        faults.append(Fault(at + draw.randint(0, length), "compact", draw.randint(500, 2500), (victim,),
                            draw.randint(0, 20)))  # fmt: skip
    return faults


def _two_snapshots(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Have a new leader send a second snapshot while a lagging member installs the first on a slow disk."""
    victim = draw.choice(nodes)
    length = draw.randint(3000, 6000)
    back = at + length
    faults = [
        Fault(at, draw.choice(("isolate", "kill", "deaf")), length, (victim,)),
        Fault(back, "slow-disk", draw.randint(2000, 5000), (victim,), draw.choice((200, 1000, 3000))),
    ]
    for _ in range(draw.randint(1, 3)):
        kind = draw.choice(("move-leader", "isolate-leader"))
        moment = back + draw.randint(100, 3000)
        if kind == "move-leader":
            others = [name for name in nodes if name != victim]
            faults.append(Fault(moment, kind, 0, (draw.choice(others or nodes),)))
        else:
            faults.append(Fault(moment, kind, draw.randint(1200, 2500), (LEADER,)))
    return faults


def _late_leader(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Make a member leader right after it catches up by snapshot, so that it lacks leader-tracked state."""
    victim = draw.choice(nodes)
    back = at + draw.randint(1500, 4000)
    moves = (back + draw.randint(300, 1200), back + draw.randint(1200, 3000))
    return [
        Fault(at, "black-hole", back - at, (victim,)),
        *(Fault(move, "move-leader", 0, (victim,)) for move in moves),
    ]


def _compacting(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Compact repeatedly while a member crashes or is defragmented."""
    length = draw.randint(1500, 4000)
    victim = draw.choice(nodes)
    faults = [Fault(at, "compact", length, (draw.choice(nodes),), draw.choice((0, 0, 1, 5, 20)))]
    for _ in range(draw.randint(1, 3)):
        kind = draw.choice(("kill", "power-cut", "crash-at-rare-point", "defragment", "crash-at-disk"))
        amount = draw.randint(1, 20) if kind.startswith("crash") else 0
        pause = 0 if kind == "defragment" else draw.randint(200, 1200)
        faults.append(Fault(at + draw.randint(0, length), kind, pause, (victim,), amount))
    return faults


def _falling_between(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Crash members around the time at which they commit their applied state to disk."""
    return [
        Fault(
            at + place * draw.randint(100, 900),
            draw.choice(("crash-at-point", "crash-at-point", "crash-in-sync", "kill", "power-cut")),
            draw.randint(100, 500),
            (name,),
            draw.randint(1, 30),
        )
        for place, name in enumerate(draw.choices(list(nodes), k=draw.randint(2, 5)))
    ]


def _all_fall(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Cut the power of all members, together or in sequence, while their disks are slow."""
    times = draw.choice((20, 200))
    slow = [Fault(at, "slow-disk", draw.randint(500, 3000), (name,), times) for name in nodes]
    cut = at + draw.randint(100, 500)
    if draw.random() < 0.5:
        return [*slow, Fault(cut, "power-cut-all", draw.randint(100, 800))]
    falls = [Fault(cut + draw.randint(0, 300), "power-cut", draw.randint(100, 800), (n,)) for n in nodes]
    return [*slow, *falls]


def _trusted_page_cache(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Kill a majority during slow fsyncs, restart it, then cut its power and isolate another member."""
    victims = draw.sample(list(nodes), len(nodes) // 2 + 1)
    others = [name for name in nodes if name not in victims]
    spared = (draw.choice(others),) if others else ()
    fall = at + draw.randint(300, 900)
    back = fall + draw.randint(40, 150)
    cut = back + draw.randint(60, 500)
    faults: list[Fault] = []
    for name in victims:
        faults += [
            Fault(at, "slow-disk", fall + 5 - at, (name,), 20_000),
            Fault(fall, "kill", back - fall, (name,)),
            Fault(back + draw.randint(1, 30), "slow-disk", 2000, (name,), 20_000),
            Fault(cut, "power-cut", draw.randint(100, 400), (name,)),
        ]
    alone = Fault(cut + draw.randint(0, 30), "isolate", draw.randint(1500, 4000), spared)
    return [*faults, alone] if spared else faults  # with fewer than 3 members, none is spared


def _moved(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Transfer leadership repeatedly at short intervals."""
    step = draw.randint(1500, 5000)
    times = range(at, at + step * draw.randint(2, 6), step)
    return [Fault(time, "move-leader", 0, (draw.choice(nodes),)) for time in times]


def _moved_to_the_fallen(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Transfer leadership to a member that stays down or unreachable for a long time."""
    victim = draw.choice(nodes)
    length = draw.randint(3000, 6000)
    kind = draw.choice(("kill", "power-cut", "pause", "isolate"))
    moves = [at + draw.randint(50, 1500) for _ in range(draw.randint(1, 2))]
    return [Fault(at, kind, length, (victim,)), *(Fault(move, "move-leader", 0, (victim,)) for move in moves)]


def _old_terms(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Change leaders while logs are truncated, then restart members, which must recover their terms."""
    faults, time = [], at
    for _ in range(draw.randint(2, 4)):
        if draw.random() < 0.5:
            faults.append(Fault(time, "move-leader", 0, (draw.choice(nodes),)))
        else:
            faults.append(Fault(time, "isolate-leader", draw.randint(1200, 2500), (LEADER,)))
        time += draw.randint(800, 2500)
    kind = draw.choice(("kill", "power-cut"))
    restarts = draw.sample(list(nodes), draw.randint(1, len(nodes)))
    return [*faults, *(Fault(time + 150 * place, kind, 100, (name,)) for place, name in enumerate(restarts))]


def _to_and_fro(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Let a member lead for longer than a short lease's TTL, isolate it with work in flight, and make it
    leader again before the others have finished that work.
    """
    victim = draw.choice(nodes)
    cut = at + draw.randint(2300, 3200)
    back = cut + draw.randint(2200, 2800)
    moves = (at, at + 400, back + draw.randint(300, 500), back + 900)  # one transfer of each pair may fail
    orders = [Fault(move, "move-leader", 0, (victim,)) for move in moves]
    return [*orders, Fault(cut, "isolate", back - cut, (victim,))]


def _two_minds(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Leave a deposed leader unaware of its successor by stalling it or cutting it off from its peers."""
    kind = draw.choice(("mute", "isolate-leader", "pause", "slow-disk"))
    length = draw.randint(2500, 5000)
    return [Fault(at, kind, length, (LEADER,), 200 if kind == "slow-disk" else 0)]


def _locking_up(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Enable authentication while a member lags, then crash and restart a member."""
    victim = draw.choice(nodes)
    return [
        Fault(at, draw.choice(("isolate", "clog", "slow-disk", "latency")), draw.randint(500, 2500),
              (victim,), draw.randint(20, 100)),
        Fault(at + draw.randint(0, 600), "auth", draw.randint(1500, 4000)),
        Fault(at + draw.randint(600, 3000), draw.choice(("kill", "power-cut")), draw.randint(200, 900),
              (draw.choice(nodes),)),
    ]  # fmt: skip


def _slow_ears(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Slow down delivery to a member's clients while old revisions are compacted."""
    victim = draw.choice(nodes)
    length = draw.randint(1500, 5000)
    kind = draw.choice(("clog", "bandwidth", "pause", "slow-cpu"))
    amount = {"bandwidth": 10, "slow-cpu": draw.randint(500, 5000)}.get(kind, 0)
    return [
        Fault(at, kind, length, (victim,), amount),
        Fault(at + draw.randint(0, 1000), "compact", length, (draw.choice(nodes),), draw.choice((0, 1, 5))),
    ]


def _come_and_go(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Add, remove and replace members while another member fails."""
    return [
        Fault(at, "grow", draw.randint(1500, 4000), (), draw.randint(0, 1)),
        Fault(at + draw.randint(500, 4000), "replace", 0, (draw.choice((LEADER, *nodes)),)),
        Fault(at + draw.randint(0, 3000), draw.choice(("kill", "power-cut", "isolate")),
              draw.randint(300, 1500), (draw.choice(nodes),)),
    ]  # fmt: skip


def _overtaken(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Isolate a leader that has unsynced entries, so that its successor overwrites the last of them."""
    cut = at + draw.randint(600, 1200)
    length = draw.randint(1500, 3000)
    return [
        Fault(at, "slow-disk", 300, (LEADER,), 200),  # makes it stop writing inline in its loop
        Fault(at + 300, "slow-disk", length + 2500, (LEADER,), draw.choice((2000, 5000))),
        Fault(cut, "isolate-leader", length, (LEADER,)),
    ]


def _untold(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Withhold the commit index from followers, then elect one of them and delay its first entry."""
    faults, time = [], at
    for _ in range(draw.randint(1, 3)):
        quiet = draw.randint(200, 800)
        faults += [
            Fault(time, "no-heartbeats", quiet, (LEADER,)),
            Fault(time + quiet - 50, "isolate-leader", draw.randint(1500, 2500), (LEADER,)),
            *(Fault(time + quiet, "slow-disk", 2500, (name,), draw.choice((200, 500))) for name in nodes),
        ]
        time += quiet + draw.randint(2500, 3500)
    return faults


def _late_confirmations(draw: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Delay the leader's ReadIndex confirmations while writes continue."""
    faults, time = [], at
    for _ in range(draw.randint(3, 6)):
        quiet = draw.randint(200, 800)
        faults.append(Fault(time, "no-heartbeats", quiet, (LEADER,)))
        time += quiet + draw.randint(50, 800)
    return faults


SCENARIOS: Final[Mapping[str, Scenario]] = MappingProxyType(
    {
        "unsynced-majority": _unsynced_majority,
        "deposed": _deposed,
        "divergent-log": _lonely_tail,
        "split-vote": _split_vote,
        "rolling-crash": _falling_in_turn,
        "stale-reader": _stale_reader,
        "late-messages": _late_messages,
        "left-behind": _left_behind,
        "compacting": _compacting,
        "crash-at-commit": _falling_between,
        "power-loss-all": _all_fall,
        "trusted-page-cache": _trusted_page_cache,
        "leader-transfers": _moved,
        "transfer-to-dead": _moved_to_the_fallen,
        "old-terms": _old_terms,
        "leader-flap": _to_and_fro,
        "stale-leader": _two_minds,
        "auth-enable-lag": _locking_up,
        "slow-watchers": _slow_ears,
        "two-snapshots": _two_snapshots,
        "snapshot-then-lead": _late_leader,
        "membership-churn": _come_and_go,
        "unsynced-truncate": _overtaken,
        "commit-lag": _untold,
        "slow-read-index": _late_confirmations,
    }
)


def scenarios_named(text: str) -> tuple[str, ...]:
    """Return the scenarios that ``scenarios:NAME,NAME`` names, or all of them for ``scenarios``.

    Raises:
        ValueError: A name is unknown. The message lists the valid names.
    """
    _, _, names = text.partition(":")
    chosen = tuple(names.split(",")) if names else tuple(SCENARIOS)
    for name in chosen:
        if name not in SCENARIOS:
            raise ValueError(no_such("scenario", name, SCENARIOS))
    return chosen


def draw_scenarios(
    seed: int, nodes: tuple[str, ...], seconds: float, names: tuple[str, ...] = tuple(SCENARIOS)
) -> Schedule:
    """Generate a schedule of scenarios over ``seconds`` of virtual time. Deterministic in its arguments."""
    draw = stream(seed, "scenarios")
    total = int(seconds * 1000)
    menu = draw.sample(names, draw.randint(1, min(3, len(names))))
    faults: list[Fault] = []
    for _ in range(draw.randint(2, 5)):
        at = draw.randrange(max(1, total - 1500))
        faults += SCENARIOS[draw.choice(menu)](draw, nodes, at)
    return tuple(sorted(fault for fault in faults if fault.at < total))


def draw_suited(seed: int, nodes: tuple[str, ...], seconds: float, names: Sequence[str]) -> Schedule:
    """Generate one of the workload's preferred scenarios for half of the seeds."""
    draw = stream(seed, "suited")
    if not names or draw.random() < 0.5:
        return ()
    total = int(seconds * 1000)
    faults = SCENARIOS[draw.choice(names)](draw, nodes, draw.randrange(max(1, total // 5)))
    return tuple(sorted(fault for fault in faults if fault.at < total))


def draw_in_turn(seed: int, nodes: tuple[str, ...], seconds: float) -> Schedule:
    """Generate round-robin faults: one fault, a scenario for odd seeds, and often ``fault-at-rare-point``.

    Consecutive seeds therefore soon cover every kind of fault, even those that are rarely chosen at random.
    """
    draw = stream(seed, "in turn")
    total = int(seconds * 1000)
    kinds, scenarios = kinds_named("all"), tuple(SCENARIOS.values())
    faults = [draw_fault(draw, kinds[seed % len(kinds)], nodes, total)]
    if seed % 2:
        faults += scenarios[seed // 2 % len(scenarios)](draw, nodes, draw.randrange(max(1, total - 1500)))
    if draw.random() < _TROUBLED:
        faults.append(
            Fault(0, "fault-at-rare-point", total, (), draw.randint(*KINDS["fault-at-rare-point"].amounts))
        )
    return tuple(sorted(fault for fault in faults if fault.at < total))
