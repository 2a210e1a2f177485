"""Generate the fault schedules of a simulated test from what its programs did in a run without faults.

Uniformly random faults mostly hit idle hosts and unused links. This generator first picks a place, such as
the middle of a broadcast or a reply that follows a write, then one of the programs' own operations of that
sort, and then a fault that suits it. Three more rules raise the yield:

- It picks a host before one of its operations, so that heartbeats do not crowd out the rest.
- A fault often starts during or just after the previous one, because many bugs need faults that overlap.
- Each schedule uses only one or two themes (Groce et al., "Swarm testing", ISSTA 2012). Otherwise crashes
  would keep most runs from reaching the states in which a late message matters.

All choices come from a ``Random``, which is either seeded or backed by Hypothesis.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import KINDS, Fault, Schedule, Trait, generate_fault, split_dns
from tercet.sim.faults.kind import CALL_FAULTS, DNS
from tercet.sim.testbed.nemesis import HostIo

from .plan import in_order
from .runs import SimulationResult

__all__ = ["DrawnRandom", "FaultPlacer", "weighted_kinds"]

#: Each theme lists kinds of fault with their places (see ``_places``) and their weights.
_THEMES: Final = {
    "late messages": (
        ("slow-sender", "broadcast", 6), ("slow-sender", "send", 1), ("slow-link", "send", 2),
        ("delay-message", "send", 2), ("loss-all", "send", 1),
    ),
    "lost messages": (
        ("drop-message", "send", 3), ("delay-message", "send", 3), ("duplicate-message", "datagram", 3),
        ("slow-sender", "broadcast", 2), ("crash-at-network", "send", 1),
    ),
    "unreachable hosts": (
        ("cut-link", "send", 3), ("one-way", "send", 1), ("isolate", "send", 1), ("partition", "send", 2),
        ("pause", "send", 1),
    ),
    "stale actors": (("pause", "wait", 3), ("pause", "receive", 1), ("delay-message", "send", 2)),
    "crashes": (
        ("power-cut", "send", 2), ("kill", "send", 2), ("kill", "receive", 1), ("power-cut-all", "send", 1),
    ),
    "one process": (("kill-process", "write", 3), ("kill-process", "sync", 1), ("kill-process", "send", 2)),
    "shutdowns": (("terminate", "receive", 2), ("terminate", "send", 1), ("terminate", "write", 1)),
    "failed calls": (
        ("no-space", "write", 2), ("short-write", "write", 2), ("io-error", "write", 1),
        ("io-error", "sync", 3),
    ),
    "lost writes": (
        ("power-cut", "reply", 4), ("power-cut-all", "reply", 3), ("power-cut", "write", 2),
        ("power-cut", "sync", 1), ("kill", "write", 1), ("kill", "sync", 1), ("crash-at-disk", "write", 1),
    ),
}  # fmt: skip
_DISK_KINDS: Final = ("crash-at-disk", "crash-in-sync", "torn-write", "slow-disk")
_NETWORK_FAMILIES: Final = ("partition", "delay", "loss", "clog", "tcp-split", "reset", "link", "message")
#: These only delay, so they may also affect the messages of the test's own host.
_DELAYS: Final = ("slow-sender", "slow-link", "delay-message")
_SIZES: Final = (1, 2, 3, 4, 6, 8)
#: Ranges in ms for durations and delays: below, around and above the timeouts of most programs.
_LENGTHS: Final = ((4, 256), (256, 4096), (4096, 16384))
_MARGIN: Final = 1.5  # faults make a test run longer than its baseline
_SHORTEST_MS: Final = 20
_BROADCAST_MS: Final = 10  # the largest gap between two sends of a broadcast
_COUNT_MAX: Final = 8  # a trigger with a start time waits for at most this many operations
#: The weights of fault families other than 1. Most consistency bugs need a crash, a pause or a partition.
_WEIGHTS: Final = {"crash": 6, "partition": 2, "pause": 3, "step": 8}
_WITH_DNS: Final = 0.15  # the probability that a schedule of other faults also gets a DNS fault
_DIGIT_RANGE: Final = 32


class DrawnRandom(random.Random):
    """A ``Random`` whose choices are small integers from Hypothesis.

    ``st.randoms`` draws floats, which are far from uniform and take many more runs to shrink. In a large
    range, Hypothesis prefers small integers. That suits counts, but would start most faults early, so times
    are drawn in digits.
    """

    def __init__(self, draw_integer: Callable[[int, int], int]) -> None:
        self._draw_integer = draw_integer

    def _randbelow(self, n: int) -> int:
        if n <= _DIGIT_RANGE**2 // 2:
            return self._draw_integer(0, n - 1)
        unit = n // _DIGIT_RANGE + 1
        return min(n - 1, self._randbelow(_DIGIT_RANGE) * unit + self._randbelow(unit))

    def random(self) -> float:
        return self._randbelow(20) / 20


def weighted_kinds(names: Sequence[str]) -> list[str]:
    """Return the kinds, each repeated as often as it should be picked."""
    return [name for name in names for _ in range(_WEIGHTS.get(KINDS[name].family, 1))]


class _Site(NamedTuple):
    """An operation of the baseline, and its numbers from 1 among the like ones of its host and its link."""

    io: HostIo
    on_host: int
    on_link: int
    wait_ms: int = 0  # at a "wait", the time until the host sends again


class _Choice(NamedTuple):
    """A kind of fault, and for each host the sites at which it can start."""

    name: str
    place: str
    sites: list[list[_Site]]


class _Placed(NamedTuple):
    """A fault, with its time in the baseline in seconds."""

    fault: Fault
    at: float


def _places(activity: Sequence[HostIo]) -> Iterator[tuple[str, _Site]]:
    """Yield each operation under the name of its event, and under those of the following that apply.

    "datagram" is a send over UDP, "broadcast" a send that closely follows one to another host, and "reply"
    one of the first sends after a write or a receipt on a host that has files. "wait" is a receipt after
    which the host lets time pass before it sends, so that it may act on stale information.
    """
    writers = {io.host for io in activity if io.event == "write"}
    counts: dict[tuple[str, ...], int] = {}
    last_send: dict[str, HostIo] = {}
    last_receipt: dict[str, _Site] = {}
    replies_left: dict[str, int] = {}
    for io in activity:
        keys = (io.host, io.event), (io.host, io.event, io.peer)
        counts.update({key: counts.get(key, 0) + 1 for key in keys})
        site = _Site(io, counts[keys[0]], counts[keys[1]])
        yield io.event, site
        if io.event == "receive":
            last_receipt[io.host] = site
        if io.event != "send":
            if io.host in writers and io.event != "sync":
                replies_left[io.host] = max(replies_left.get(io.host, 0), 2 if io.event == "write" else 1)
            continue
        previous, last_send[io.host] = last_send.get(io.host, io), io
        receipt = last_receipt.pop(io.host, site)
        if (wait_ms := int((io.at - receipt.io.at) * 1000)) > 1:
            yield "wait", receipt._replace(wait_ms=wait_ms)
        if io.is_datagram:
            yield "datagram", site
        if previous.peer != io.peer and io.at - previous.at < _BROADCAST_MS / 1000:
            yield "broadcast", site
        if replies_left.get(io.host):
            replies_left[io.host] -= 1
            yield "reply", site


class FaultPlacer:
    """Generates schedules for one test.

    Args:
        baseline: A run of the test without faults.
        kinds: The allowed kinds of fault.
        members: The number of cluster members.
        loses_writes: Whether each schedule has the theme "lost writes", if that applies.
    """

    def __init__(
        self, baseline: SimulationResult, kinds: Sequence[str], members: int, *, loses_writes: bool = False
    ) -> None:
        self._hosts, self._members = baseline.hosts, members
        self._window = max(int(baseline.active_seconds * _MARGIN * 1000), _SHORTEST_MS)
        # A cluster's faults are as long as in a campaign. A long test may have long timeouts.
        low, high = _LENGTHS[1 if members else 2]
        self._long = low, high * (1 + (not members and self._window > 2 * high))
        self._sites: dict[str, dict[str, list[_Site]]] = {}  # by place and host
        for place, site in _places([io for io in baseline.activity if io.at <= baseline.active_seconds]):
            self._sites.setdefault(place, {}).setdefault(site.io.host, []).append(site)
        self._writers = tuple(host for host in self._hosts if host in self._sites.get("write", ()))
        self._shared = baseline.shared_hosts
        kinds, dns = split_dns(kinds)
        self._dns = dns if self._hosts and (members or "send" in self._sites) else []
        useless = [
            *["kill-process"] * (not self._shared),
            *(() if self._writers else _DISK_KINDS),
            *["duplicate-message"] * ("datagram" not in self._sites),
        ]
        # Hardly any program survives a failed fsync that a power cut follows. So by default, calls fail only
        # at crash points, without other faults.
        if not self._writers or not {"disk-errors", "disk-full"} & set(kinds):
            useless += CALL_FAULTS
        if not members and len(self._hosts) < 2 and "send" not in self._sites:
            useless += [name for name in kinds if KINDS[name].family in _NETWORK_FAMILIES]
        allowed = [name for name in kinds if name not in useless] or list(kinds)
        if len(self._hosts) < 2:
            anywhere = [name for name in allowed if KINDS[name].targets != "pair"]
        else:
            anywhere = allowed
        self._anywhere = weighted_kinds(anywhere) if self._hosts else []
        self._themes: list[list[_Choice]] = []
        self._required: list[_Choice] = []
        for theme, entries in _THEMES.items():
            choices = []
            for name, place, weight in entries:
                if name in allowed and (sites := self._sites_for(name, place)):
                    choices += [_Choice(name, place, sites)] * weight
            # A system with files gets more power cuts, and one with broadcasts more late messages.
            is_likely = theme == "lost writes" or (theme == "late messages" and "broadcast" in self._sites)
            if loses_writes and theme == "lost writes":
                self._required = choices
            self._themes += [choices] * (bool(choices) * (1 + is_likely))

    def _sites_for(self, name: str, place: str) -> list[list[_Site]]:
        found = []
        for host, sites in self._sites.get(place, {}).items():
            if name in CALL_FAULTS:
                found.append([site for site in sites if name in site.io.faults and host in self._hosts])
            elif name in _DELAYS:
                found.append(sites)
            elif host in (self._shared if name == "kill-process" else self._hosts):
                is_pair = KINDS[name].targets == "pair"
                found.append([site for site in sites if not is_pair or site.io.peer in self._hosts])
        # A server that responds to two clients in a row does not broadcast, and has few such sites.
        least = max(map(len, found), default=0) // 2 if place == "broadcast" else 0
        return [sites for sites in found if len(sites) > least]

    def schedule(self, rng: random.Random) -> Schedule:
        """Return a schedule of up to 8 faults. It is empty only if no fault can apply."""
        if not self._anywhere:
            return ()
        themes = [rng.choice(self._themes) for _ in range(rng.randint(1, 2))] if self._themes else []
        if self._required:
            themes[0] = self._required
        # The campaigns' kinds, such as crashes at failpoints, suit a cluster's members.
        anywhere = rng.choice((0.5, 1.0, 1.0) if self._members else (0.0, 0.0, 0.0, 0.2, 0.6))
        faults: list[Fault] = []
        last: _Placed | None = None
        for _ in range(rng.choice(_SIZES)):
            if not themes or rng.random() < anywhere:
                faults.append(self._anywhere_fault(rng))
                continue
            follows = last is not None and rng.random() < 0.5
            last = self._placed_fault(rng, rng.choice(rng.choice(themes)), last if follows else None)
            faults.append(last.fault)
        return in_order(faults)

    def with_dns_fault(self, schedule: Schedule, seed: int) -> Schedule:
        """Return the schedule, sometimes with a DNS fault added. Only the arguments determine the result."""
        rng = stream(seed, "dns", repr(schedule))  # Hypothesis repeats both seeds and schedules
        if not self._dns or rng.random() >= _WITH_DNS:
            return schedule
        fault = self._dns_fault(rng, rng.choice(self._dns))
        if schedule and rng.random() < 0.5:  # the lookups that follow another fault
            fault = replace(
                rng.choice(schedule), kind=fault.kind, duration=fault.duration, targets=fault.targets,
                amount=fault.amount, is_before=False,
            )  # fmt: skip
        return in_order([*schedule, fault])

    def _dns_fault(self, rng: random.Random, name: str) -> Fault:
        fault = generate_fault(
            rng, name, self._hosts, self._window, leader=self._members > 0, open_ended=True
        )
        if not fault.targets and rng.random() < 0.3:
            return replace(fault, at=0)  # many programs look up names only when they start
        return fault

    def _anywhere_fault(self, rng: random.Random) -> Fault:
        name = rng.choice(self._anywhere)
        if KINDS[name].family == DNS:
            return self._dns_fault(rng, name)
        hosts = self._writers if name in _DISK_KINDS and self._writers else self._hosts
        if name == "kill-process":
            hosts = self._shared or hosts
        fault = generate_fault(rng, name, hosts, self._window, leader=self._members > 0, open_ended=True)
        if Trait.ARMED in KINDS[name].traits and not self._members:
            return replace(fault, amount=min(fault.amount, _logarithmic(rng, 1, 64)))
        return fault

    def _placed_fault(self, rng: random.Random, choice: _Choice, previous: _Placed | None) -> _Placed:
        """Return a fault at one of its sites. It follows ``previous``, unless that is None."""
        name, kind, sites = choice.name, KINDS[choice.name], rng.choice(choice.sites)
        # An operation's number is a position in the protocol, which other seeds and faults rarely change.
        is_numbered = rng.random() < 0.75
        if previous is not None:
            position = bisect_left(sites, previous.at, key=lambda site: site.io.at)
            site = sites[min(position + rng.randrange(4), len(sites) - 1)]
        elif kind.family == "crash" and rng.random() < 0.2:
            site = sites[-1]  # no later operation repairs the damage of this crash
        else:
            site = rng.choice(sites)
        io, at = site.io, site.io.at
        if previous is not None and rng.random() < 0.3:
            # Failovers and recoveries have no sites, because the baseline has none.
            length = previous.fault.duration or previous.fault.amount
            is_numbered, at = False, previous.at + length * rng.randint(1, 4) / 4000
        fault = Fault(int(at * 1000), name, targets=self._targets(rng, name, io))
        fault = _with_length(rng, fault, self._long, is_broadcast=choice.place == "broadcast")
        if name == "kill-process":
            fault = replace(fault, amount=0)  # the process that makes the call
        if Trait.ARMED in kind.traits:  # it counts operations by itself
            return _Placed(replace(fault, amount=rng.randint(1, _COUNT_MAX)), at)
        if name in CALL_FAULTS:
            trigger = replace(fault, at=0, event=io.event, host=io.host, count=site.on_host, is_before=True)
            return _Placed(trigger, io.at)
        lag = site.wait_ms * rng.randint(2, 3) // 4
        if not lag and Trait.ON_SEND not in kind.traits and rng.random() < 0.25:
            lag = _logarithmic(rng, 1, 32)  # between operations
            if rng.random() < 0.25:  # a fault without a trigger also starts while the test waits for healing
                return _Placed(replace(fault, at=fault.at + lag), at)
        peer = io.peer if kind.targets == "pair" else ""
        if is_numbered:
            fault, count = replace(fault, at=0), site.on_link if peer else site.on_host
        else:
            count = _logarithmic(rng, 1, _COUNT_MAX)
        is_before = io.site is not None and not lag and rng.random() < 0.5
        triggered = replace(
            fault,
            event=io.event,
            host=io.host,
            peer=peer,
            count=count,
            lag=lag,
            is_before=is_before,
        )
        return _Placed(triggered, at)

    def _targets(self, rng: random.Random, name: str, io: HostIo) -> tuple[str, ...]:
        match KINDS[name].targets:
            case "pair":
                return io.host, io.peer
            case "some":
                others = [host for host in self._hosts if host != io.host]
                return tuple(sorted({io.host, *rng.sample(others, rng.randint(0, len(others) // 2))}))
            case "one":
                return (io.host,)
            case _:
                return ()


def _with_length(rng: random.Random, fault: Fault, long: tuple[int, int], *, is_broadcast: bool) -> Fault:
    """Give a fault a duration and an amount. ``long`` is the range of the longest ones in ms."""
    kind, (short, medium, _) = KINDS[fault.kind], _LENGTHS
    if kind.family in ("crash", "process") and Trait.ARMED not in kind.traits:
        ranges = [short, short, medium, long]  # mostly short, so that the workload sees the host again
    elif Trait.ON_SEND in kind.traits:
        ranges = [short, medium, medium, long]
    else:
        ranges = [medium, long]  # a short cut or pause is only a delay
    length = _logarithmic(rng, *rng.choice(ranges))
    duration = length if kind.durations[1] else 0
    if is_broadcast and rng.random() < 0.7:
        duration = _BROADCAST_MS  # the sender's later messages may overtake the broadcast
    # A grace period of a few ms would be a kill, and would fail correct shutdown code.
    is_delay = kind.unit == "ms" and fault.kind != "terminate"
    return replace(fault, duration=duration, amount=length if is_delay else rng.randint(*kind.amounts))


def _logarithmic(rng: random.Random, low: int, high: int) -> int:
    """Return an integer from ``low`` >= 1 to ``high`` whose logarithm is about uniform."""
    steps: float = (high / low) ** (rng.randrange(32) / 31)
    return round(low * steps)
