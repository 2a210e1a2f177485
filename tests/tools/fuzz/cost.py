"""Search for the requests that cost a member the most CPU time per byte.

The search is targeted property-based testing (Löscher and Sagonas 2017): Hypothesis generates small inputs
and mutates those with the highest cost. The costliest patterns of each family are then scaled up, while a
second connection measures how long the member's event loop does not respond. All times are CPU times,
so other load on the host has little effect.

The exit status is 0 if no input exceeds the limit, 1 if one does, and 2 if the run could not be completed.
"""

from __future__ import annotations

import http.client
import socket
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing, suppress
from operator import itemgetter
from pathlib import Path
from random import SystemRandom
from typing import Final, NamedTuple

import click
import hypothesis

from tercet.core.wire.grpc import frame_message
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.common.progress_bar import ProgressBar

from .cost_inputs import KEY_PREFIX, LEASE, PATTERNS, Pattern, grpc_session
from tests.tools.bench.targets import Target, TargetFailed
from tests.tools.cpu_time import thread_cpu_seconds

#: Input sizes for the search, and for measuring stalls.
SEARCH_BYTES: Final = 2_000
SCALED_BYTES: Final = 4_000_000
#: An input is abandoned after this much CPU time, and the member is replaced if it stays busy as long again.
CPU_SECONDS_MAX: Final = 1.5
_KEYS: Final = 2_000
_POLL_SECONDS: Final = 0.01
#: The member is idle after this many polls that each took less than this CPU time.
_IDLE_POLLS = 5
_IDLE_SECONDS = 0.002
_FLAGS: Final = ("--enable-v2", "--bcrypt-cost=4")


class _Cost(NamedTuple):
    """CPU seconds: of all threads, and the most that the event loop spent during one health check."""

    total: float
    stall: float


class _Member:
    """A single member with test data, which is restored after an input has changed it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._start()

    def _start(self) -> None:
        self._target = Target("tercet", 1, Path(tempfile.mkdtemp(dir=self._directory)), _FLAGS).__enter__()
        self._pid = self._target.cluster.processes["n1"].pid
        self._probe = http.client.HTTPConnection("127.0.0.1", self._target.leader_port, timeout=120)
        self._filled_revision = 0
        self._idle_cpu_seconds = min(self._send(b"").total for _ in range(3))  # for health checks

    def close(self) -> None:
        self._probe.close()
        self._target.cluster.__exit__()

    def measure(self, data: bytes) -> _Cost:
        """Send ``data`` on a new connection, and return its cost once the member is idle again.

        The test data is written first if the revision has changed. A member that stays busy is replaced.
        """
        if self._target.revision() != self._filled_revision:
            self._fill()
        cost = self._send(data)
        aftermath = self._send(b"")  # shows whether the member is still busy with the input
        if aftermath.total > CPU_SECONDS_MAX:
            self.close()
            self._start()
        return _Cost(max(0.0, cost.total - self._idle_cpu_seconds), max(cost.stall, aftermath.stall))

    def _fill(self) -> None:
        """Write the test data: a lease, and ``_KEYS`` keys that are attached to it."""
        grant = rpc.LeaseGrantRequest(ID=LEASE, TTL=86_400)
        puts = [rpc.PutRequest(key=b"%b%04d" % (KEY_PREFIX, number), lease=LEASE) for number in range(_KEYS)]
        txns = [
            rpc.TxnRequest(success=[rpc.RequestOp(request_put=put) for put in puts[first : first + 100]])
            for first in range(0, _KEYS, 100)
        ]
        for path, requests in (("Lease/LeaseGrant", [grant]), ("KV/Txn", txns)):
            streams = [frame_message(request.SerializeToString()) for request in requests]
            self._send(grpc_session(f"/etcdserverpb.{path}", streams))
        self._filled_revision = self._target.revision()

    def _send(self, data: bytes) -> _Cost:
        """Send ``data`` on a new connection, and measure the member's CPU time until it is idle.

        Each poll sends as much as the socket accepts, measures a stall, and discards the responses. The
        measurement also ends after ``CPU_SECONDS_MAX``.
        """
        unsent = memoryview(data)
        idle_polls = 0
        stall = 0.0
        total = 0.0
        cpu_by_thread = thread_cpu_seconds(self._pid)
        with socket.create_connection(("127.0.0.1", self._target.leader_port)) as sock:
            sock.setblocking(False)
            while idle_polls < _IDLE_POLLS and total < CPU_SECONDS_MAX:
                with suppress(OSError):  # the buffer is full, or the member has closed the connection
                    unsent = unsent[sock.send(unsent) :]
                stall = max(stall, self._stall_during_health_check())
                time.sleep(_POLL_SECONDS)
                _discard_received(sock)
                previous_cpu_by_thread = cpu_by_thread
                cpu_by_thread = thread_cpu_seconds(self._pid)
                used = _cpu_seconds_between(previous_cpu_by_thread, cpu_by_thread)
                idle_polls = idle_polls + 1 if used < _IDLE_SECONDS else 0
                total += used
        return _Cost(total, stall)

    def _stall_during_health_check(self) -> float:
        """Send a request, and return the CPU seconds that the event loop spends before it responds.

        The event loop runs in the main thread, whose ID is the process ID.
        """
        self._probe.request("GET", "/version")
        before = thread_cpu_seconds(self._pid)[self._pid]
        self._probe.getresponse().read()
        return thread_cpu_seconds(self._pid)[self._pid] - before


def _discard_received(sock: socket.socket) -> None:
    """Read and drop everything that has arrived on a non-blocking socket."""
    with suppress(OSError):  # nothing more has arrived
        while sock.recv(1 << 20):
            pass


def _cpu_seconds_between(earlier: dict[int, float], later: dict[int, float]) -> float:
    """Return the CPU time used between two readings of ``thread_cpu_seconds``."""
    return sum(seconds - earlier.get(thread, 0.0) for thread, seconds in later.items())


def costliest(
    cost_of: Callable[[Pattern], float], seed: int, examples: int, keep: int
) -> list[tuple[float, Pattern]]:
    """Try about ``examples`` patterns. Return the ``keep`` costliest of each family, with their costs."""
    measured: dict[str, dict[str, tuple[float, Pattern]]] = {}  # by family and description

    @hypothesis.seed(seed)
    @hypothesis.settings(
        max_examples=examples,
        database=None,
        deadline=None,
        suppress_health_check=list(hypothesis.HealthCheck),
        phases=(hypothesis.Phase.generate, hypothesis.Phase.target),
    )
    @hypothesis.given(PATTERNS)
    def search(pattern: Pattern) -> None:
        family = measured.setdefault(pattern.family, {})
        if pattern.description not in family:
            family[pattern.description] = cost_of(pattern), pattern
        cost, _ = family[pattern.description]
        hypothesis.target(cost, label=pattern.family)

    search()
    selected = []
    for name in sorted(measured):
        costliest_first = sorted(measured[name].values(), key=itemgetter(0), reverse=True)
        selected += costliest_first[:keep]
    return selected


@click.command("fuzz-cost")
@click.option("--examples", default=1000, show_default=True, type=click.IntRange(1), help="Inputs to try.")
@click.option(
    "--keep", default=3, show_default=True, type=click.IntRange(1), help="Inputs per family to scale up."
)
@click.option(
    "--limit", default=200.0, show_default=True, help="Longest tolerated stall, in CPU milliseconds."
)
@click.option("--seed", type=int, help="Random seed. Default: a new one, which is printed.")
def fuzz_cost_command(examples: int, keep: int, limit: float, seed: int | None) -> None:
    """Search for the requests that cost the most CPU time per byte, and check that none stalls a member.

    Starts a temporary member; needs Linux. The search follows measured times, so runs of a seed can differ.
    """
    seed = SystemRandom().getrandbits(32) if seed is None else seed
    try:
        with (
            tempfile.TemporaryDirectory(prefix="tercet-fuzz-") as directory,
            closing(_Member(Path(directory))) as member,
        ):
            ranked = _search(member, seed, examples, keep)
            click.echo(f"seed {seed}\n{'µs/byte':>8} {'stall ms':>9}  input")
            stalls = 0
            for cost, pattern in ranked:
                stall_ms = _scaled_stall_ms(member, pattern, limit)
                flag = "!" if stall_ms > limit else " "
                click.echo(
                    f"{cost * 1e6:8.1f} {stall_ms:9.0f}{flag} {pattern.family}: {pattern.description[:200]}"
                )
                if stall_ms > limit:
                    stalls += 1
    except (TargetFailed, OSError, http.client.HTTPException) as error:
        click.echo(f"fuzz-cost: seed {seed}: {error}", err=True)
        sys.exit(2)
    click.echo(f"{stalls} of {len(ranked)} inputs stall the member for more than {limit:g} ms")
    sys.exit(1 if stalls else 0)


def _search(member: _Member, seed: int, examples: int, keep: int) -> list[tuple[float, Pattern]]:
    """Return the costliest patterns on a member, with their CPU seconds per byte. Show a progress bar."""
    tried = 0

    def seconds_per_byte(pattern: Pattern) -> float:
        nonlocal tried
        tried += 1
        bar.update(tried, f"{tried} inputs")
        data = pattern.build(SEARCH_BYTES)
        return member.measure(data).total / max(len(data), SEARCH_BYTES)

    with ProgressBar("inputs", examples) as bar:
        return costliest(seconds_per_byte, seed, examples, keep)


def _scaled_stall_ms(member: _Member, pattern: Pattern, limit_ms: float) -> float:
    """Scale a pattern up and return its stall. Above the limit, measure again and return the lower one."""
    data = pattern.build(SCALED_BYTES)
    stall_ms = member.measure(data).stall * 1000
    if stall_ms > limit_ms:
        stall_ms = min(stall_ms, member.measure(data).stall * 1000)
    return stall_ms
