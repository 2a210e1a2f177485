"""Run three real members under a steady load, and check that their resource use levels off.

The load is rate-limited and uses a bounded set of keys: puts, deletes, ranges, transactions, leases, watches,
locks, new connections and compaction. Every minute, n2 or n3 is killed with SIGKILL, every other time as the
leader. n1 is never killed, because a restart would hide a leak.

The soak runs twice: with standalone members, and with members that are embedded in a service. That service
relies on the default compaction, runs a state machine and spread, and makes calls at a fixed arrival rate.
From 30 to 50 s after each kill, 95% of each kind of call on each member must succeed within 1 s.

A resource levels off if its median in the last third of the run exceeds that in the middle third by no more
than its tolerance. The first third is the warm-up, so a run of less than 30 minutes does not check for leaks.
The exit status is 1 if a resource keeps growing, a member exits, a kind of request stops succeeding, or
goodput does not return. It is also 1 if a member takes the load for a fault: if a leader gives way by itself,
or a client of n1 loses the lease that it holds throughout.

The report has each member's share of a core. If a member waits for a core during more than 25% of any minute,
the host has starved it. The results then describe the host, so they are not checked, and the status is 2.
"""

from __future__ import annotations

import csv
import itertools
import random
import signal
import statistics
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import click
import trio
from prometheus_client.parser import text_string_to_metric_families

import tercet
from tercet.jepsen_like.checkers.verdict import EXIT_CODES, Status

from .fixed_rate import GOOD_SHARE
from .soak_service import RATES
from tests.support.e2e.processes import Cluster, Member

MIB = 1 << 20
KEYS = 1000
#: The size of a value in bytes, and the share of puts with that size.
VALUE_SIZES = {64: 50, 1024: 30, 8192: 17, 65536: 3}
#: The shortest run that checks for leaks. The puts alone need 8 minutes to reach 99% of the keys.
LEAK_CHECK_MINUTES = 30
SAMPLE_SECONDS = 10
KILL_SECONDS = 60
DOWN_SECONDS = 8
COMPACT_SECONDS = 20
#: The seconds after each kill in which goodput must have returned. Their calls end before the next kill.
RECOVERED_SECONDS = range(30, 50)
#: The share of a minute in which a member may be runnable without running.
WAITING_SHARE_MAX = 0.25
MODES = ("standalone", "embedded")
#: An embedded member's resources vary more: it has calls in flight, and 5 to 10 minutes of history.
TOLERANCE_FACTORS = {"standalone": 1, "embedded": 3}
#: With a short log, truncation is frequent at this load, and a restarted member often needs a snapshot.
FLAGS = ("--snapshot-count", "500", "--snapshot-catchup-entries", "100")
#: Seconds. An election after a kill must fit into the lease that is held throughout.
HELD_LEASE_TTL = 10
#: A leader logs one of these when it gives way because it seems unfit.
HANDOVER_MESSAGES = ("transferring leadership because", "cannot replicate its entries")
COLORS = {"n1": "#2563eb", "n2": "#d97706", "n3": "#059669"}


class Resource(NamedTuple):
    """A sampled metric. It may grow by the fraction ``relative`` or by ``absolute`` units."""

    name: str
    metric: str
    unit: int
    relative: float
    absolute: float


RESOURCES = (
    Resource("rss_mib", "process_resident_memory_bytes", MIB, 0.03, 0),
    Resource("heap_objects", "go_memstats_heap_objects", 1, 0.02, 0),
    Resource("descriptors", "os_fd_used", 1, 0, 2),
    Resource("tasks", "go_goroutines", 1, 0, 4),
    Resource("file_mib", "etcd_mvcc_db_total_size_in_bytes", MIB, 0.10, 0),
    Resource("in_use_mib", "etcd_mvcc_db_total_size_in_use_in_bytes", MIB, 0.10, 0),
)


class Sample(NamedTuple):
    minute: float
    member: str
    values: tuple[float, ...]  # in the order of RESOURCES


class CpuSample(NamedTuple):
    """The total seconds for which a member's main thread, with its event loop, has run and awaited a core."""

    at: float  # seconds since the start of the soak
    pid: int
    running: float
    waiting: float


class Load:
    """The requests. ``succeeded`` and ``failed`` count them by kind."""

    def __init__(self, db: tercet.Client, cluster: Cluster) -> None:
        self.db = db
        self.cluster = cluster
        self.random = random.Random(0)
        self.succeeded: Counter[str] = Counter()
        self.failed: Counter[str] = Counter()
        self.compact_at = 0
        self.lost_leases = 0
        #: Each kind of request, and the seconds between two of them.
        self.periods: dict[Callable[[], Awaitable[None]], float] = {
            self.put: 0.1, self.delete: 2, self.range: 0.5, self.transaction: 1, self.lease: 2,
            self.watch: 2, self.lock: 2, self.connect: 3, self.compact: COMPACT_SECONDS,
        }  # fmt: skip

    async def repeat(self, request: Callable[[], Awaitable[None]]) -> None:
        while True:
            due = trio.current_time() + self.periods[request]
            try:
                with trio.fail_after(30):
                    await request()
                self.succeeded[request.__name__] += 1
            except (tercet.TercetError, trio.TooSlowError):  # expected during a kill
                self.failed[request.__name__] += 1
            await trio.sleep_until(due)

    def key(self) -> bytes:
        return b"keys/%04d" % self.random.randrange(KEYS)

    async def put(self) -> None:
        [size] = self.random.choices(list(VALUE_SIZES), list(VALUE_SIZES.values()))
        await self.db.put(self.key(), self.random.randbytes(size))

    async def delete(self) -> None:
        await self.db.delete(self.key())

    async def range(self) -> None:
        await self.db.range(prefix=self.key()[:-1])

    async def transaction(self) -> None:
        async def swap(txn: tercet.Transaction) -> None:
            left = await txn.get("left")
            right = await txn.get("right")
            txn.put("left", right or "0")
            txn.put("right", left or "1")

        await self.db.transaction(swap)

    async def lease(self) -> None:
        await self.db.put("expiring", "value", ttl=5)
        async with self.db.lease(ttl=10) as lease:
            await self.db.put("revoked", "value", lease=lease)
            await trio.sleep(1)

    async def watch(self) -> None:
        async for _ in self.db.watch(prefix=b"keys/"):
            break

    async def lock(self) -> None:
        async with self.db.lock("lock", ttl=10) as held:
            await self.db.put("locked", "value", held=held)

    async def connect(self) -> None:
        async with tercet.connect(self.random.choice(self.cluster.members).endpoint) as db:
            await db.get(self.key())

    async def compact(self) -> None:
        """Compact up to the revision of the previous call."""
        revision = self.compact_at
        self.compact_at = await self.db.put("compaction", "value")
        body = {"revision": revision}
        if revision and not await trio.to_thread.run_sync(
            self.cluster.members[0].http, "/v3/kv/compaction", body
        ):
            raise tercet.TercetError("the compaction failed")

    async def follow(self) -> None:
        """Keep one watch open on the member that is never killed."""
        async with tercet.connect(self.cluster.members[0].endpoint, timeout=60) as db:
            async for _ in db.watch(prefix=b"keys/00"):
                self.succeeded["event"] += 1

    async def hold_lease(self) -> None:
        """Hold a lease through the member that is never killed, and count its losses."""
        async with tercet.connect(self.cluster.members[0].endpoint, timeout=60) as db:
            while True:
                try:
                    async with db.lease(ttl=HELD_LEASE_TTL):
                        await trio.sleep_forever()
                except tercet.LeaseLost:
                    self.lost_leases += 1


def kill_and_restart(cluster: Cluster, victim: Member, *, as_leader: bool) -> None:
    if as_leader and (leader := cluster.leader()) is not victim:
        target = victim.status()["header"]["member_id"]
        leader.http("/v3/maintenance/transfer-leadership", {"targetID": target})
    role = "leader" if cluster.leader() is victim else "follower"
    victim.stop(signal.SIGKILL)
    print(f"killed {victim.name}, a {role}", flush=True)
    time.sleep(DOWN_SECONDS)
    victim.start()
    cluster.wait_healthy()


async def kill_periodically(cluster: Cluster) -> None:
    started = trio.current_time()
    for number in itertools.count(1):
        await trio.sleep_until(started + number * KILL_SECONDS)
        victim = cluster.members[1 + number % 2]
        as_leader = number % 4 < 2
        await trio.to_thread.run_sync(partial(kill_and_restart, cluster, victim, as_leader=as_leader))


def measure(member: Member) -> tuple[float, ...] | None:
    """Return the member's ``RESOURCES``, or None if it is down or starting."""
    try:
        with urllib.request.urlopen(f"http://{member.endpoint}/metrics", timeout=5) as response:
            lines = response.read().decode().splitlines()
    except urllib.error.HTTPError as error:
        error.close()
        return None
    except OSError:
        return None
    wanted = "\n".join(line for line in lines if line.startswith(tuple(one.metric for one in RESOURCES)))
    found = {one.name: one.samples[0].value for one in text_string_to_metric_families(wanted)}
    if not all(found.get(one.metric) for one in RESOURCES):
        return None
    return tuple(round(found[one.metric] / one.unit, 3) for one in RESOURCES)


def measure_cpu(pid: int, at: float) -> CpuSample | None:
    """Return Linux's scheduler statistics of a process, or None if there are none."""
    try:
        running_ns, waiting_ns, _ = map(int, Path(f"/proc/{pid}/schedstat").read_text().split())
    except OSError:
        return None
    return CpuSample(at, pid, running_ns / 1e9, waiting_ns / 1e9)


async def sample_cpu(member: Member, samples: list[CpuSample]) -> None:
    """Append a sample every second. Unlike ``measure``, this needs no response from the member."""
    started = trio.current_time()
    while True:
        process = member.process
        if process and (sample := measure_cpu(process.pid, trio.current_time() - started)):
            samples.append(sample)
        await trio.sleep(1)


def cpu_verdict(member: str, samples: Sequence[CpuSample]) -> tuple[bool, str]:
    """Return whether the host has starved a member, and a line for the report."""
    alive_seconds = 0.0
    running_seconds = 0.0
    waiting_by_minute: defaultdict[int, float] = defaultdict(float)
    for before, after in itertools.pairwise(samples):
        if before.pid == after.pid:
            alive_seconds += after.at - before.at
            running_seconds += after.running - before.running
            waiting_by_minute[int(before.at // 60)] += after.waiting - before.waiting
    if not running_seconds:
        return False, f"{member} CPU not measured: this needs Linux's /proc/PID/schedstat"
    waiting_share = max(waiting_by_minute.values()) / 60
    is_starved = waiting_share > WAITING_SHARE_MAX
    return is_starved, (
        f"{member} CPU {running_seconds / alive_seconds:.0%} of a core; waited for one during "
        f"{waiting_share:.0%} of its worst minute{'  STARVED' if is_starved else ''}"
    )


def plot(samples: Sequence[Sample], minutes: float) -> str:
    """Return an SVG with one panel for each resource and one curve for each member."""
    left = 70
    width = 700
    height = 110
    pitch = 160
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 830 {pitch * len(RESOURCES) + 10}" '
        'font-family="sans-serif" font-size="12"><rect width="100%" height="100%" fill="white"/>'
    ]
    for column, resource in enumerate(RESOURCES):
        top = 30 + pitch * column
        peak = 1.1 * max(sample.values[column] for sample in samples)
        bottom = top + height
        parts += [
            f'<text x="{left}" y="{top - 8}" font-weight="bold">{resource.name}</text>',
            f'<rect x="{left}" y="{top}" width="{width}" height="{height}" fill="none" stroke="#94a3b8"/>',
            f'<text x="{left - 6}" y="{top + 10}" text-anchor="end">{peak:.{int(peak < 100)}f}</text>',
            f'<text x="{left - 6}" y="{bottom}" text-anchor="end">0</text>',
            f'<text x="{left + width}" y="{bottom + 15}" text-anchor="end">{minutes:g} minutes</text>',
        ]
        for row, (member, color) in enumerate(COLORS.items()):
            points = " ".join(
                f"{left + width * one.minute / minutes:.1f},{bottom - height * one.values[column] / peak:.1f}"
                for one in samples
                if one.member == member
            )
            parts.append(f'<polyline points="{points}" fill="none" stroke="{color}"/>')
            parts.append(
                f'<text x="{left + width + 10}" y="{top + 12 + 16 * row}" fill="{color}">{member}</text>'
            )
    return "\n".join([*parts, "</svg>"])


def verdicts(
    samples: Sequence[Sample], minutes: float, tolerance_factor: float = 1
) -> Iterator[tuple[bool, str]]:
    """Yield, for each member and resource, whether it passes and a line for the report."""
    for member, (column, resource) in itertools.product(COLORS, enumerate(RESOURCES)):
        if member != "n1" and resource.name in ("rss_mib", "file_mib"):
            continue  # both drop whenever a restarted member receives a snapshot, which is irregular
        thirds: list[list[float]] = [[], [], []]
        for sample in samples:
            if sample.member == member:
                thirds[min(2, int(3 * sample.minute / minutes))].append(sample.values[column])
        if not all(thirds):
            yield False, f"{member} {resource.name:13} TOO FEW SAMPLES"
            continue
        first, middle, last = map(statistics.median, thirds)
        allowed = tolerance_factor * max(resource.absolute, resource.relative * middle)
        if last - middle <= allowed:
            verdict = "levels off"
        elif minutes < LEAK_CHECK_MINUTES:
            verdict = "grows during the warm-up"
        else:
            verdict = "GROWS"
        yield verdict != "GROWS", (
            f"{member} {resource.name:13} {first:10.1f} {middle:10.1f} {last:10.1f} {last - middle:+9.1f} "
            f"{allowed:8.1f}  {verdict}"
        )  # fmt: skip


def goodput_verdicts(
    rows: Iterable[Sequence[str]], started: float, minutes: int
) -> Iterator[tuple[bool, str]]:
    """Like ``verdicts``, for each member and kind in the rows of ``soak_service``.

    ``started`` is the monotonic time from which the kills count. A second without a row has no good calls.
    """
    good_calls: Counter[tuple[str, str, int]] = Counter()
    for at, member, kind, good in rows:
        kills, seconds_since_kill = divmod(float(at) - started, KILL_SECONDS)
        if int(seconds_since_kill) in RECOVERED_SECONDS:
            good_calls[member, kind, int(kills)] += int(good)
    for member, (kind, rate) in itertools.product(COLORS, RATES.items()):
        counts = [good_calls[member, kind, kills] for kills in range(minutes * 60 // KILL_SECONDS)]
        lowest = min(counts)
        share = lowest / (rate * len(RECOVERED_SECONDS))
        passes = share >= GOOD_SHARE
        verdict = "goodput returns" if passes else f"LOW GOODPUT after {counts.index(lowest)} kills"
        yield passes, f"{member} {kind:13} at least {share:.1%} good  {verdict}"


def fitness_verdicts(logs: Mapping[str, str], lost_leases: int) -> Iterator[tuple[bool, str]]:
    """Like ``verdicts``, for the effects of a false alarm. ``logs`` has the log of each member."""
    for member, log in logs.items():
        count = sum(map(log.count, HANDOVER_MESSAGES))
        yield not count, f"{member} gave up its leadership {count} times{'  SEEMED UNFIT' if count else ''}"
    yield not lost_leases, f"n1 lost {lost_leases} held leases{'  LEASE LOST' if lost_leases else ''}"


async def sample_until_end(load: Load, minutes: float, output: Path) -> list[Sample]:
    """Sample every member, and keep the table and the plot in ``output`` up to date."""
    samples: list[Sample] = []
    started = trio.current_time()
    with (output / "samples.csv").open("w", newline="", buffering=1) as file:
        table = csv.writer(file)
        table.writerow(["minute", "member", *(resource.name for resource in RESOURCES)])
        for number in range(1, int(minutes * 60 / SAMPLE_SECONDS) + 1):
            await trio.sleep_until(started + number * SAMPLE_SECONDS)
            minute = round((trio.current_time() - started) / 60, 2)
            for member in load.cluster.members:
                if values := await trio.to_thread.run_sync(measure, member):
                    samples.append(Sample(minute, member.name, values))
                    table.writerow([minute, member.name, *values])
            survivor = [sample for sample in samples if sample.member == "n1"]
            if number * SAMPLE_SECONDS % 60 == 0 and survivor:
                (output / "samples.svg").write_text(plot(samples, minutes))
                shown = (f"{one.name}={v:g}" for one, v in zip(RESOURCES, survivor[-1].values, strict=True))
                counts = f"{load.succeeded.total()} requests, {load.failed.total()} failed"
                print(f"minute {minute:.0f} of {minutes:g}: {counts}; n1:", *shown, flush=True)
    return samples


async def soak(cluster: Cluster, mode: str, minutes: int, output: Path) -> Status:
    """Run the soak, print the report, and return the verdict."""
    cpu_samples: dict[str, list[CpuSample]] = defaultdict(list)
    async with tercet.connect(cluster.endpoints) as db, trio.open_nursery() as nursery:
        load = Load(db, cluster)
        if mode == "embedded":
            del load.periods[load.compact]
        started = time.monotonic()
        for request in load.periods:
            nursery.start_soon(load.repeat, request)
        nursery.start_soon(load.follow)
        nursery.start_soon(load.hold_lease)
        nursery.start_soon(kill_periodically, cluster)
        for member in cluster.members:
            nursery.start_soon(sample_cpu, member, cpu_samples[member.name])
        samples = await sample_until_end(load, minutes, output)
        nursery.cancel_scope.cancel()
    results = list(verdicts(samples, minutes, TOLERANCE_FACTORS[mode]))
    for name in (request.__name__ for request in load.periods):  # an idle cluster would also level off
        succeeded = load.succeeded[name]
        failed = load.failed[name]
        results.append((succeeded > failed, f"{name:16} {succeeded} succeeded, {failed} failed"))
    logs = {member.name: member.log_path.read_text() for member in cluster.members}
    results += fitness_verdicts(logs, load.lost_leases)
    if mode == "embedded":
        with (output / "goodput.csv").open(newline="") as file:
            results += goodput_verdicts(csv.reader(file), started, minutes)
    print(f"\n{'median by third':16} {'first':>10} {'middle':>10} {'last':>10} {'growth':>9} {'allowed':>8}")
    cpu_results = [cpu_verdict(member, cpu_samples[member]) for member in COLORS]
    print(*(line for _, line in (*results, *cpu_results)), sep="\n")
    survivor = cluster.members[0].process
    if survivor is None or survivor.poll() is not None:  # starvation does not excuse that
        print("n1 has EXITED")
        return "invalid"
    if any(is_starved for is_starved, _ in cpu_results):
        return "unknown"
    return "valid" if all(passed for passed, _ in results) else "invalid"


def run_soak(mode: str, minutes: int, output: Path) -> Status:
    """Start the members, run the soak on them, and return the verdict."""
    output.mkdir(parents=True, exist_ok=True)
    (output / "goodput.csv").unlink(missing_ok=True)
    print(f"{mode} soak of {minutes} minutes; the samples and the logs are in {output}", flush=True)
    with tempfile.TemporaryDirectory(dir=output) as data:
        cluster = Cluster(Path(data), 3, flags=FLAGS)
        for member in cluster.members:
            member.log_path = output / member.log_path.name
            member.log_path.unlink(missing_ok=True)
            if mode == "embedded":
                member.program = [sys.executable, "-m", "tests.tools.soak_service", f"{output}/goodput.csv"]
        with cluster:
            return trio.run(soak, cluster, mode, minutes, output)


@click.command(help=__doc__)
@click.option("--minutes", type=click.IntRange(min=1), default=60, show_default=True, help="For each mode.")
@click.option("--mode", "modes", type=click.Choice(MODES), multiple=True, default=MODES,
              help="How the members run.  [default: both, in turn]")  # fmt: skip
@click.option("--output", type=click.Path(path_type=Path), default="build/soak", show_default=True,
              help="The directory for each mode's samples, plot and logs.")  # fmt: skip
def main(minutes: int, modes: tuple[str, ...], output: Path) -> None:
    """Run the soak in each mode, and exit with the verdict."""
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))  # stops the members too
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell ignores it in a background job
    statuses = {mode: run_soak(mode, minutes, output.resolve() / mode) for mode in modes}
    failed_modes = [mode for mode in modes if statuses[mode] == "invalid"]
    starved_modes = [mode for mode in modes if statuses[mode] == "unknown"]
    if failed_modes:
        print(f"FAILED with {' and '.join(failed_modes)} members: see the tables above")
        sys.exit(EXIT_CODES["invalid"])
    if starved_modes:
        print(f"NOT CHECKED: the host starved the {' and '.join(starved_modes)} members; use more idle cores")
        sys.exit(EXIT_CODES["unknown"])
    if minutes < LEAK_CHECK_MINUTES:
        print(f"NOT CHECKED for leaks, which needs --minutes {LEAK_CHECK_MINUTES} or more; requests succeed")
    else:
        print("PASSED: every resource levels off")
