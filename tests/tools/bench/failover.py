"""Failover benchmark: whether and when goodput returns after the leader fails, while the load continues."""

from __future__ import annotations

import random
import signal
import statistics
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Final, NamedTuple

import trio

import tercet
from tercet.jepsen_like.real.processes import ClusterFailed, ProcessCluster

from ..fixed_rate import GOOD_SHARE, Second, make_call, offer_load
from .counter import COUNTER_FLAGS
from .targets import Target, TargetFailed

#: Each kind of call, and the divisor of its rate. A transaction makes two requests, and hot ones conflict.
RATE_DIVISORS: Final = {"put": 1, "command": 1, "query": 1, "transaction": 2, "hot-transaction": 10}
STATE_MACHINE_KINDS: Final = ("command", "query")
SIGNALS: Final = {"kill": signal.SIGKILL, "freeze": signal.SIGSTOP}
SECONDS_BEFORE_FAULT: Final = 3
_START_SECONDS: Final = 90.0
_HEARTBEAT_SECONDS: Final = 0.1


class Trial(NamedTuple):
    kind: str
    fault: str
    via: str  # the client's first endpoint: "leader" or "follower"
    rate: int  # calls per second
    seconds: int  # of load after the fault


class Recovery(NamedTuple):
    """The result of a trial. Shares range from 0 to 1. Times are in seconds, and infinity means never."""

    good_share_before: float
    #: This and the following fields cover the calls that were scheduled from the fault on.
    success_share: float
    first_success: float
    latency_max: float
    #: From then on, ``GOOD_SHARE`` of the calls of every second were good, for at least 2 s.
    recovery: float


def recovery_of(seconds: Sequence[Second], rate: int) -> Recovery:
    """Summarize all seconds of a trial, which may be in any order."""
    # The fault can delay the calls of the last second before it.
    before = [second for second in seconds if second.number < SECONDS_BEFORE_FAULT - 1]
    after = [second for second in seconds if second.number >= SECONDS_BEFORE_FAULT]
    ends_of_bad_seconds = [second.number + 1 for second in after if second.good < GOOD_SHARE * rate]
    recovery = max(ends_of_bad_seconds, default=SECONDS_BEFORE_FAULT) - SECONDS_BEFORE_FAULT
    return Recovery(
        good_share_before=statistics.mean(second.good for second in before) / rate,
        success_share=statistics.mean(second.succeeded for second in after) / rate,
        first_success=min(second.first_success_at for second in after) - SECONDS_BEFORE_FAULT,
        latency_max=max(second.latency_max for second in after),
        recovery=recovery if recovery <= len(after) - 2 else inf,
    )


def measure_failover(names: Sequence[str], trial: Trial, rounds: int) -> dict[str, Recovery]:
    """Run a trial on new clusters of each target in turn, and return the medians by target.

    Raises:
        TargetFailed: A cluster did not start, or served no call.
    """
    flags = COUNTER_FLAGS if trial.kind in STATE_MACHINE_KINDS else ()
    results: dict[str, list[Recovery]] = {name: [] for name in names}
    for name in list(names) * rounds:
        with (
            tempfile.TemporaryDirectory(prefix="tercet-failover-", dir=".") as directory,
            Target(name, 3, Path(directory).resolve(), flags) as target,
        ):
            try:
                results[name].append(trio.run(_run_trial, target.cluster, trial))
            except ClusterFailed as error:
                raise TargetFailed(f"{name}: {error}") from error
            finally:
                for member in target.cluster.running():  # a frozen one would ignore SIGTERM
                    target.cluster.kill(member)
    return {name: Recovery(*map(statistics.median, zip(*results[name], strict=True))) for name in names}


async def _run_trial(cluster: ProcessCluster, trial: Trial) -> Recovery:
    for url in cluster.urls:
        await _wait_until_served(url, trial.kind)
    leader = await cluster.leader()
    followers = [name for name in cluster.names if name != leader]
    endpoints = [leader, *followers] if trial.via == "leader" else [*followers, leader]
    seconds: list[Second] = []
    has_signaled = False

    async def call(number: int) -> None:
        nonlocal has_signaled
        # Calls that are due together run in any order, and none of them may precede the fault.
        if number >= SECONDS_BEFORE_FAULT * trial.rate and not has_signaled:
            has_signaled = True
            cluster.kill(leader, SIGNALS[trial.fault])
        await make_call(db, trial.kind, f"key/{number}")

    async with tercet.connect([cluster.url(name) for name in endpoints]) as db:
        await make_call(db, trial.kind, "warm-up")
        await trio.sleep(random.uniform(0, _HEARTBEAT_SECONDS))  # the fault falls anywhere between heartbeats
        await offer_load(call, trial.rate, range(SECONDS_BEFORE_FAULT + trial.seconds), seconds.append)
    return recovery_of(seconds, trial.rate)


async def _wait_until_served(url: str, kind: str) -> None:
    """Wait for a call to succeed. A healthy member may not have activated its state machine yet."""
    with trio.move_on_after(_START_SECONDS):
        while True:
            with suppress(tercet.TercetError):
                async with tercet.connect(url) as db:
                    await make_call(db, kind, "warm-up")
                return
            await trio.sleep(0.2)
    raise ClusterFailed(f"{url} served no {kind} within {_START_SECONDS:g} s")
