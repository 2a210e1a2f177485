"""Disturb processes that call each other, and require that every call succeeds again.

The nemesis rarely hits one connection at the moment of a call or of a takeover. So each step of an iteration
does that through the proxies of the connected nodes. In a run with a lasting fault, the only step is a
takeover, and the calls must succeed within a bound, while the fault lasts.
"""

from __future__ import annotations

from contextlib import nullcontext, suppress
from functools import partial
from itertools import count
from typing import Final

import msgspec
from msgspec.structs import replace

from tercet.net.client.client import rpc_client_of
from tercet.net.client.connect import connect
from tercet.net.statemachine.classes.definition import definition_of
from tercet.sim.cluster import Cluster
from tercet.sim.faults.operator import LOGIN
from tercet.sim.host_os.kernel import Kernel

from ...clients.faulty_proxy import EndpointFault, FaultyProxy
from ...progress import PROPERTY as PROGRESS
from ...workload import FEATURES, Workload, feature_workload
from ..base import FeatureClient, Indeterminate, run_feature
from .attendance import Attendance, find_difference
from .floods import flood, flood_from_asyncio
from .ledger import BEAT_SECONDS, SILENCE_SECONDS
from .nodes import Application, Load, Node, open_application

REMOTE_CALLS: Final = "remote-calls"
_PROPERTY: Final = "calls between processes"
_CONNECTED: Final = ("connected-1", "connected-2")
#: A large value needs several packets, and a stream of two such values exceeds its window.
_LOAD: Final = Load(ttl=2, pause_seconds=0.4, large_bytes=200_000)
#: The bounds of a lasting fault allow little traffic. This size still exceeds an MTU.
_LASTING_BYTES: Final = 1_600
_STEPS_MIN: Final = 2
_BURST_CALLS: Final = 4
_TAKEOVER_SECONDS: Final = 5.0  # between two takeovers, while a fault lasts


class CallBounds(msgspec.Struct, frozen=True, kw_only=True):
    """The progress that calls must make while a fault lasts.

    Attributes:
        gap_seconds: The longest time in which no call from one node to one key may succeed.
        ttl: Of all leases, in seconds.
        call_seconds: The timeout of the clients.
        faulty: The members whose own nodes are excused. A connected node starts on the first.
    """

    gap_seconds: float
    ttl: int
    call_seconds: float
    faulty: tuple[str, ...]


@feature_workload(
    REMOTE_CALLS,
    checks=_PROPERTY,
    gateway=False,
    options={"machines": (definition_of(Attendance),)},
    summary=(
        "A call runs at most once, a definite error is true, no task outlives its caller, no former owner "
        "writes, and a stream has each item once and in order. Keys are served directly, under `spread` and "
        "by processes. Calls are nested, large, cancelled or part of a flood, and their connections close or "
        "stall. Together with `client-bridges`, some callers run on asyncio. A presence table ends equal to "
        "the served keys, and `on_change` misses no change."
    ),
)
async def run_remote_calls(feature: FeatureClient) -> None:
    """Check two connected nodes and, in the simulator, one or two embedded ones."""
    if feature.recorder.shared.get(feature.kind):  # the last iteration has done the work of a final one
        return
    context = feature.context
    async with open_application(feature, _LOAD, proxies=len(_CONNECTED)) as application:
        group = application.group
        proxies = {}
        for name, participant in zip(_CONNECTED, group.participants, strict=True):
            group.start(application.run_node, name, participant.client)
            proxies[name] = participant.proxy
        if any(map(context.running_replica, context.endpoints)):
            first = feature.rng.randrange(len(context.endpoints))
            _start_embedded(application, range(first, first + feature.rng.randint(1, 2)))
        application.chosen = _CONNECTED[0]
        await group.until("an owner of each key", lambda: all(application.tenures.values()))
        steps = [*(_take_over, _close_during_calls) * 2, _cut_off, _leave_spread, flood]
        if Kernel.current is not None:  # the run has threads, as with the workload ``client-bridges``
            steps.append(flood_from_asyncio)
        for number in count(1):
            name = feature.rng.choice(_CONNECTED)
            group.start(application.nodes[feature.rng.choice(_CONNECTED)].serve_guest)
            group.begin_step("the end of a fault of its connection")
            await feature.in_turn("steps", steps)(application, application.nodes[name], proxies[name])
            await feature.clock.sleep(feature.rng.choice((0.2, 1.0)))
            if context.stop.is_set() and number >= _STEPS_MIN:
                break
        await _require_all_calls(application)
        await _check_stored_state(application)
    feature.recorder.shared[feature.kind] = True


def _start_embedded(application: Application, positions: range, call_seconds: float = 2.0) -> None:
    """Start a node in the members at these positions."""
    run_embedded = application.feature.context.run_embedded
    for number, position in enumerate(positions, 1):
        # Both may come to run in one member, whose name only one hub can have.
        program = partial(application.run_node, f"embedded-{number}", has_member_name=number == 1)
        application.group.start(run_embedded, program, LOGIN, position, call_seconds)


async def _require_all_calls(application: Application) -> None:
    """Wait until each node has reached each room and each hub."""
    feature = application.feature
    since = feature.now
    application.is_probing = True
    application.chosen = feature.rng.choice(_CONNECTED)
    application.group.begin_step("its probes")
    while unreached := application.find_unreached(since):
        application.group.awaited = unreached
        await feature.clock.sleep(BEAT_SECONDS)


async def _check_stored_state(application: Application) -> None:
    """Check the fenced writes, and wait until the presence table and its copy equal the served keys."""
    group = application.group

    async def are_equal() -> bool:
        difference = await find_difference(application.feature)
        group.awaited = difference
        return not difference

    await group.read_until("the fenced writes", application.check_writes)
    await group.read_until("the presence table", are_equal)


# -- steps ----------------------------------------------------------------------------------------


async def _take_over(application: Application, node: Node, proxy: FaultyProxy) -> None:
    """Give ``node`` the direct key, and then another node. Often, ``node`` learns of its loss only later."""
    feature = application.feature
    tenures = application.tenures[application.direct_key]

    async def choose(name: str) -> None:
        known = len(tenures)
        application.chosen = name
        with feature.clock.timeout(1.0):  # a fault may have hit that node
            await application.group.until("a takeover", lambda: len(tenures) > known)

    if application.chosen != node.name:
        await choose(node.name)
    with proxy.delaying_responses() if feature.rng.random() < 0.7 else nullcontext():
        await choose(feature.rng.choice([name for name in application.nodes if name != node.name]))
        await feature.clock.sleep(1.5 * BEAT_SECONDS)  # for the former owner's write
    with suppress(Indeterminate):
        await application.check_writes()


async def _close_during_calls(application: Application, _: Node, proxy: FaultyProxy) -> None:
    """Close the connections of one node while calls from it, to it or past it are in flight."""
    feature = application.feature

    async def call(caller: Node) -> None:
        with caller.tolerating_faults():
            await caller.party.call(caller.random_destination(), "echo")

    for _number in range(_BURST_CALLS):
        application.group.start(call, application.nodes[feature.rng.choice(_CONNECTED)])
        await feature.clock.sleep(feature.rng.uniform(0, 0.001))
    proxy.close_connections()


async def _cut_off(application: Application, node: Node, proxy: FaultyProxy) -> None:
    """Let a node fall silent for longer than the tasks of its calls may run."""
    process = node.party.process
    with proxy.failing_endpoint(EndpointFault.UNREACHABLE):
        process.is_cut_off = True
        await application.feature.clock.sleep(SILENCE_SECONDS + 5 * BEAT_SECONDS)
        process.is_cut_off = False


async def _leave_spread(_application: Application, node: Node, _: FaultyProxy) -> None:
    node.spread_scope.cancel()


# -- lasting faults -------------------------------------------------------------------------------


def lasting_remote_calls(bounds: CallBounds, start_seconds: float, end_seconds: float) -> Workload:
    """Return the variant of the workload that checks ``bounds`` between these times of a run."""

    async def iteration(feature: FeatureClient) -> None:
        if feature.is_final:
            return
        load = Load(bounds.ttl, pause_seconds=2.0, large_bytes=_LASTING_BYTES)
        async with open_application(feature, load, proxies=0) as application:
            _start_lasting_nodes(application, bounds)
            with feature.clock.timeout(end_seconds):
                await _require_progress(application, bounds, feature.now + start_seconds)
            await _check_stored_state(application)
        await feature.context.stop.wait()

    client = partial(run_feature, REMOTE_CALLS, iteration, gateway=False, checks=_PROPERTY)
    return replace(FEATURES[REMOTE_CALLS], client=client)


def _start_lasting_nodes(application: Application, bounds: CallBounds) -> None:
    """Start a connected and an embedded node on the faulty member, and two more on other members."""
    context = application.feature.context
    members = [Cluster.host_at(url) for url in context.endpoints]
    faulty = next((members.index(name) for name in bounds.faulty if name in members), 0)

    async def run_connected(name: str, first: int) -> None:
        urls = (*context.endpoints[first:], *context.endpoints[:first])
        db = connect(urls, timeout=bounds.call_seconds, secret=False, world=context.world)
        async with rpc_client_of(db) as client:
            await application.run_node(name, client)

    application.group.start(run_connected, _CONNECTED[0], faulty)
    application.group.start(run_connected, _CONNECTED[1], (faulty + 2) % len(members))
    _start_embedded(application, range(faulty, faulty + 2), bounds.call_seconds)


async def _require_progress(application: Application, bounds: CallBounds, start: float) -> None:
    """Run until cancelled. Raises ``Anomaly`` if calls exceed their bound after the true time ``start``."""
    feature = application.feature
    application.is_probing = True
    application.chosen = _CONNECTED[0]
    takeover_at = feature.now + _TAKEOVER_SECONDS
    while True:
        await feature.clock.sleep(BEAT_SECONDS)
        since = feature.now - bounds.gap_seconds
        if since >= start:
            unreached = application.find_unreached(since, bounds.faulty)
            text = f"{unreached} has not succeeded for {bounds.gap_seconds:.3g} s"
            feature.check(not unreached, text, violates=PROGRESS)
        # The key stays until it has been reached, so that the takeovers cannot exceed the bound themselves.
        if feature.now >= takeover_at and not application.find_unreached(takeover_at, bounds.faulty):
            healthy = [name for name, node in application.nodes.items() if node.host not in bounds.faulty]
            application.chosen = feature.rng.choice(healthy)
            application.group.start(application.nodes[feature.rng.choice(_CONNECTED)].serve_guest)
            takeover_at = feature.now + _TAKEOVER_SECONDS
