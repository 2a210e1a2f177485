"""Fault injectors: one function per fault kind.

An injector takes the fault context, the fault and the target hosts. It injects the fault and returns a
function that heals exactly that fault, or None if the fault did not apply.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from ..engine.engine import SECOND
from ..world.link import Link
from .catalog import Fault, point_of
from .context import Breaker, FaultContext, Mend, cut, others
from .message_faults import WIRE
from .rare_point import trouble
from .wal_corruption import DAMAGES

__all__ = ["ARMED", "BREAKERS"]

_MS = 1_000_000

#: Kinds that are armed first and fire at a later operation.
ARMED = frozenset({
    "crash-at-disk", "crash-at-network", "crash-at-point", "crash-at-rare-point", "crash-in-sync",
    "pause-at-step", "torn-write",
})  # fmt: skip


def _around(stage: FaultContext, name: str) -> list[Link]:
    """Return all links to and from a host, including those of clients."""
    everybody = list(stage.sim.hosts)
    network = stage.sim.network
    return network.links([name], everybody) + network.links(everybody, [name])


def _partition(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    far = others(stage, targets)
    network = stage.sim.network
    links = network.links(targets, far) + network.links(far, targets)
    return cut(links) if links else None


def _one_way(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    links = stage.sim.network.links(targets[:1], targets[1:])
    return cut(links) if links else None


def _deaf(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    links = stage.sim.network.links(others(stage, targets), targets)
    return cut(links) if links else None


def _mute(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    links = stage.sim.network.links(targets, others(stage, targets))
    return cut(links) if links else None


def _bridge(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    far = others(stage, targets)
    half = len(far) // 2
    network = stage.sim.network
    links = network.links(far[:half], far[half:]) + network.links(far[half:], far[:half])
    return cut(links) if links else None


def _ring(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    """Let host i receive only from itself and the following hosts that complete a majority."""
    nodes = stage.nodes
    count = len(nodes)
    majority = count // 2 + 1
    links: list[Link] = []
    for i, name in enumerate(nodes):
        heard = [nodes[(i + step) % count] for step in range(majority)]
        links += stage.sim.network.links([other for other in nodes if other not in heard], [name])
    return cut(links) if links else None


def _latency(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend:
    return _lengthen(_around(stage, targets[0]), fault)


def _distance(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend:
    """Delay links between members, so that information travels faster through clients than by replication."""
    return _lengthen(stage.sim.network.links(stage.nodes, stage.nodes), fault)


def _lengthen(links: list[Link], fault: Fault) -> Mend:
    extra, jitter = fault.amount * _MS, fault.amount * _MS // 2
    for link in links:
        link.extra_latency += extra
        link.extra_jitter += jitter

    def mend() -> None:
        for link in links:
            link.extra_latency -= extra
            link.extra_jitter -= jitter

    return mend


def _set_on_links(stage: FaultContext, links: list[Link], field: str, value: float) -> Mend:
    """Override a link field whose default is 0."""
    mends = [stage.layers.put(link, field, value, 0) for link in links]

    def mend() -> None:
        for one in mends:
            one()

    return mend


def _loss(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend:
    return _set_on_links(stage, _around(stage, targets[0]), "loss", fault.amount / 100)


def _bandwidth(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend:
    rate = max(1, fault.amount) * 1000
    return _set_on_links(stage, _around(stage, targets[0]), "bytes_per_second", rate)


def _chunks(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend:
    everybody = list(stage.sim.hosts)
    links = stage.sim.network.links(everybody, everybody)
    return _set_on_links(stage, links, "split_rate", fault.amount / 100)


def _clog(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend:
    links = stage.sim.network.links(list(stage.sim.hosts), targets)
    for link in links:
        link.clogged += 1

    def mend() -> None:
        for link in links:
            link.release()

    return mend


def _reset(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    sim = stage.sim
    host = sim.host(targets[0])
    count = sum(sim.network.reset_between(host, other) for other in list(sim.hosts.values()))
    return _nothing if count else None


def _half_open(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    sim = stage.sim
    host = sim.host(targets[0])
    count = sum(sim.network.halve_between(host, other) for other in list(sim.hosts.values()))
    return _nothing if count else None


def _refuse(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    return _on_host(stage, targets[0], "refuses", True, False)


def _on_host(stage: FaultContext, name: str, field: str, value: bool, after: bool) -> Mend | None:
    host = stage.sim.host(name)
    if getattr(host, field) == value:
        return None
    setattr(host, field, value)
    return lambda: setattr(host, field, after)


def _lost_keep_alives(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    return cut(stage.sim.network.links(targets, others(stage, targets)))


def _slow_watcher(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    """Throttle a client so that events queue on the members, then reset it so that its watches must
    resume.
    """
    links = stage.sim.network.links(others(stage, targets), targets)
    faster = _set_on_links(stage, links, "bytes_per_second", max(1, fault.amount) * 1000)

    def mend() -> None:
        faster()
        _reset(stage, fault, targets)

    return mend


def _of_client(breaker: Breaker) -> Breaker:
    """Wrap an injector so that it skips clients that do not exist."""

    def on_client(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
        return breaker(stage, fault, targets) if targets[0] in stage.sim.hosts else None

    return on_client


def _insist(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    return stage.layers.put(stage.sim, "clients_retry", True, False)


def _kill(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    name = targets[0]
    return (lambda: _restart(stage, name)) if stage.sim.kill(name) else None


def _power_cut(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    name = targets[0]
    return (lambda: _restart(stage, name)) if stage.sim.crash(name) else None


def _power_cut_all(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    down = [name for name in stage.nodes if stage.sim.crash(name)]

    def mend() -> None:
        for name in down:
            _restart(stage, name)

    return mend if down else None


def _restart(stage: FaultContext, name: str) -> None:
    stage.sim.restart(name)


def _crash_at_disk(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    return stage.arm(fault, targets[0], "disk")


def _crash_at_network(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    return stage.arm(fault, targets[0], "network")


def _crash_in_sync(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    return stage.arm(fault, targets[0], "sync")


def _torn_write(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    armed = stage.arm(fault, targets[0], "sync")
    if armed is None:
        return None
    whole = stage.layers.put(stage.sim.host(targets[0]).disk, "torn", True, False)

    def mend() -> None:
        whole()
        armed()

    return mend


def _crash_at_point(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    return stage.arm(fault, targets[0], point_of(fault.kind) or "point")


def _crash_at_rare_point(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    return stage.arm(fault, targets[0], "rare-point")


def _pause_at_step(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    return stage.arm(fault, targets[0], "step")


def _pause(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    name = targets[0]
    if stage.sim.host(name).paused or not stage.sim.running(name):
        return None
    stage.sim.pause(name)
    return lambda: stage.sim.resume(name)


def _stall(point: str) -> Breaker:
    """Return an injector that stalls the program whenever it hits a failpoint."""

    def breaker(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
        host = stage.sim.host(targets[0])
        return stage.layers.put(host, "stalls", {point: max(1, fault.amount) * _MS}, {})

    return breaker


def _slow_cpu(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend:
    host = stage.sim.host(targets[0])
    return stage.layers.put(host, "step_ns", max(1, fault.amount) * 1000, 0)


def _clock_rate(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend:
    clock = stage.sim.host(targets[0]).clock
    return stage.layers.put(clock, "rate_ppm", 1_000_000 + fault.amount, 1_000_000)


def _clock_skew(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend:
    clock = stage.sim.host(targets[0]).clock
    clock.jump(fault.amount * _MS)
    return lambda: clock.jump(-fault.amount * _MS)


def _clock_leap(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend:
    stage.sim.host(targets[0]).clock.advance(fault.amount * _MS)
    return _nothing


def _clock_strobe(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend:
    clock = stage.sim.host(targets[0]).clock
    state = {"on": True, "ahead": False}

    def flip(_: object) -> bool:
        if state["on"] or state["ahead"]:
            state["ahead"] = not state["ahead"]
            clock.jump(fault.amount * _MS if state["ahead"] else -fault.amount * _MS)
            stage.sim.engine.after(SECOND // 50, flip)
        return False

    flip(None)

    def mend() -> None:
        state["on"] = False

    return mend


def _slow_disk(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend:
    disk = stage.sim.host(targets[0]).disk
    return stage.layers.put(disk, "slow_factor", max(1, fault.amount), 1)


def _disk_full(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend:
    disk = stage.sim.host(targets[0]).disk
    return _then_restart(
        stage, targets[0], stage.layers.put(disk, "capacity", disk.used() + fault.amount * 1000, None)
    )


def _disk_errors(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend:
    disk = stage.sim.host(targets[0]).disk
    return _then_restart(stage, targets[0], stage.layers.put(disk, "error_rate", fault.amount / 100, 0.0))


def _then_restart(stage: FaultContext, name: str, mend: Mend) -> Mend:
    def both() -> None:
        mend()
        _restart(stage, name)

    return both


def _lying_disk(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend:
    disk = stage.sim.host(targets[0]).disk
    return stage.layers.put(disk, "lying", True, False)


def _operate(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    return stage.operate(fault, targets)


def _nothing() -> None:
    pass


BREAKERS: Mapping[str, Breaker] = MappingProxyType({
    "partition": _partition,
    "isolate": _partition,
    "isolate-leader": _partition,
    "one-way": _one_way,
    "deaf": _deaf,
    "mute": _mute,
    "bridge": _bridge,
    "ring": _ring,
    "latency": _latency,
    "wan-latency": _distance,
    "loss": _loss,
    "bandwidth": _bandwidth,
    "clog": _clog,
    "tcp-split": _chunks,
    "reset": _reset,
    "half-open": _half_open,
    "refuse": _refuse,
    "kill": _kill,
    "power-cut": _power_cut,
    "power-cut-all": _power_cut_all,
    "crash-at-disk": _crash_at_disk,
    "crash-in-sync": _crash_in_sync,
    "torn-write": _torn_write,
    "crash-at-point": _crash_at_point,
    "crash-at-rare-point": _crash_at_rare_point,
    "crash-at-network": _crash_at_network,
    "pause": _pause,
    "pause-at-step": _pause_at_step,
    "slow-cpu": _slow_cpu,
    "stall-after-fsync": _stall("wal.append.after"),
    "stall-after-apply": _stall("loop.applied"),
    "clock-rate": _clock_rate,
    "clock-skew": _clock_skew,
    "clock-jump": _clock_skew,
    "clock-leap": _clock_leap,
    "clock-strobe": _clock_strobe,
    "slow-disk": _slow_disk,
    "fault-at-rare-point": trouble,
    "compact": _operate,
    "defragment": _operate,
    "move-leader": _operate,
    "grow": _operate,
    "replace": _operate,
    "auth": _operate,
    "wipe": _operate,
    **dict.fromkeys(DAMAGES, _operate),
    "forgetful-disk": _operate,
    "rolling-restart": _operate,
    **WIRE,
    "long-pause": _of_client(_pause),
    "lost-keep-alives": _of_client(_lost_keep_alives),
    "slow-watcher": _of_client(_slow_watcher),
    "client-retry": _insist,
    "disk-full": _disk_full,
    "disk-errors": _disk_errors,
    "lying-disk": _lying_disk,
})  # fmt: skip
