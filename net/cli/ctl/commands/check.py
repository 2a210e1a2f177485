"""``check perf`` and ``check datascale``: load tests with a pass or fail result."""

from __future__ import annotations

import os
import secrets
import time
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import trio

from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.config.goflags.go_format import duration_text, quoted
from tercet.net.telemetry.latencies import Latencies

from ..blocking_client import read_metrics
from ..calls import error_text, unary_call
from ..connect import connect
from ..context import Context
from ..errors import BAD_FEATURE, ERROR, INVALID_INPUT, Failure
from ..latency_files import write_latencies
from ..output import write
from ..settings import Settings

KV: Final = "/etcdserverpb.KV/"
PERF_SECONDS: Final = 60  # Fixed: part of etcdctl's test.
#: Names the path prefix for the latency files of ``check perf``.
LATENCIES_VARIABLE: Final = "TERCETCTL_LATENCIES"
VALUE_BYTES: Final = 1024
#: Size of a ``datascale`` key and value together, split equally.
PAIR_BYTES: Final = 1024
RESIDENT_METRIC: Final = "process_resident_memory_bytes"
#: Timeout for cleanup requests, which can be slow on large data sets.
CLEAN_SECONDS: Final = 600.0  # Fixed: far above any round trip.
KEY_BYTES: Final = 256
TICK_SECONDS: Final = 0.01  # Fixed: only paces the load or its display.
SHOW_SECONDS: Final = 0.2  # Fixed: only paces the load or its display.
SLOWEST_SECONDS: Final = 0.5  # Fixed: part of etcdctl's test.
DEVIATION_SECONDS: Final = 0.1  # Fixed: part of etcdctl's test.
#: Load names -> (writes per second, clients).
_PERF_LOADS: Final = {
    ("s", "small"): (150, 50),
    ("m", "medium"): (1000, 200),
    ("l", "large"): (8000, 500),
    ("xl", "xLarge"): (15000, 1000),
}
#: Load names -> (keys, clients).
_DATASCALE_LOADS: Final = {
    ("s", "small"): (10_000, 50),
    ("m", "medium"): (100_000, 200),
    ("l", "large"): (1_000_000, 500),
    ("xl", "xLarge"): (3_000_000, 1000),
}


def _selected_load(context: Context, loads: dict[tuple[str, str], tuple[int, int]]) -> tuple[int, int]:
    """Return the entry of ``loads`` that ``--load`` names. Raises ``Failure`` if there is none."""
    wanted = context.text("load")
    for names, load in loads.items():
        if wanted in names:
            return load
    raise Failure(BAD_FEATURE, f"unknown load option {wanted}")


@dataclass(slots=True)
class _Report:
    """The latencies and errors of the writes."""

    latencies: Latencies = field(default_factory=Latencies)
    errors: Counter[str] = field(default_factory=Counter)
    seconds: float = 0.0

    def finished_writes(self) -> int:
        """Return the number of writes that have succeeded or failed."""
        return len(self.latencies) + sum(self.errors.values())

    @property
    def rate(self) -> float:
        """Writes per second."""
        return len(self.latencies) / self.seconds if self.seconds else 0.0


async def _connect_clients(stack: AsyncExitStack, settings: Settings, count: int) -> list[RpcClient]:
    return [await stack.enter_async_context(connect(settings)) for _ in range(count)]


async def _check_prefix_unused(client: RpcClient, prefix: bytes) -> None:
    request = rpc.RangeRequest(key=prefix, range_end=prefix_end(prefix), limit=1)
    response = await unary_call(client, KV + "Range", request, rpc.RangeResponse)
    if response.kvs:
        shown = prefix.decode()
        raise Failure(
            INVALID_INPUT,
            f"prefix {quoted(prefix)} has keys. Delete with etcdctl del --prefix {shown} first",
        )


async def _timed_put(client: RpcClient, key: bytes, value: bytes, report: _Report) -> None:
    started = time.monotonic()
    try:
        await unary_call(client, KV + "Put", rpc.PutRequest(key=key, value=value), rpc.PutResponse)
    except TercetError as error:
        report.errors[error_text(error)] += 1
    else:
        report.latencies.record(time.monotonic() - started)


async def _clean_up(context: Context, settings: Settings, client: RpcClient, prefix: bytes) -> None:
    """Delete the written keys, then compact and defragment if requested."""
    request = rpc.DeleteRangeRequest(key=prefix, range_end=prefix_end(prefix))
    response = await unary_call(
        client, KV + "DeleteRange", request, rpc.DeleteRangeResponse, timeout=CLEAN_SECONDS
    )
    if context.flag("auto-compact"):
        revision = response.header.revision
        write(f"Compacting with revision {revision}\n")
        compaction = rpc.CompactionRequest(revision=revision, physical=True)
        await unary_call(client, KV + "Compact", compaction, rpc.CompactionResponse, timeout=CLEAN_SECONDS)
        write(f"Compacted with revision {revision}\n")
    if context.flag("auto-defrag"):
        for endpoint in settings.endpoints:
            await _defragment(settings, endpoint)


async def _defragment(settings: Settings, endpoint: str) -> None:
    write(f"Defragmenting {quoted(endpoint)}\n")
    async with connect(settings, (endpoint,)) as client:
        path = "/etcdserverpb.Maintenance/Defragment"
        await unary_call(client, path, rpc.DefragmentRequest(), rpc.DefragmentResponse, timeout=CLEAN_SECONDS)
    write(f"Defragmented {quoted(endpoint)}\n")


def perf(context: Context) -> None:
    """Run ``check perf``: write at a fixed rate for 60 s. The exit status reports the result."""
    rate, clients = _selected_load(context, _PERF_LOADS)
    started = time.time()
    report = context.run(_perf, context, context.settings(), rate, clients)
    if stem := context.environment.get(LATENCIES_VARIABLE):
        write_latencies(Path(stem), {"put": report.latencies}, started)
    has_passed = _print_verdicts(report, rate)
    write("PASS\n" if has_passed else "FAIL\n")
    if not has_passed:
        raise Failure(ERROR, "")


def _print_verdicts(report: _Report, rate: int) -> bool:
    """Print etcdctl's verdict on each criterion of ``check perf``, and return whether all are met."""
    if report.errors:
        _print_errors(report)

    # As in etcdctl, the test needs more than 90% of the target rate, and prints the rate plus 1.
    is_fast = report.rate / rate > 0.9
    throughput = f"{int(report.rate) + 1} writes/s"
    write(f"PASS: Throughput is {throughput}\n" if is_fast else f"FAIL: Throughput too low: {throughput}\n")

    slowest = report.latencies.longest
    is_prompt = slowest <= SLOWEST_SECONDS
    if is_prompt:
        write(f"PASS: Slowest request took {slowest:f}s\n")
    else:
        write(f"Slowest request took too long: {slowest:f}s\n")

    deviation = report.latencies.deviation
    is_steady = deviation <= DEVIATION_SECONDS
    write(f"PASS: Stddev is {deviation:f}s\n" if is_steady else f"Stddev too high: {deviation:f}s\n")
    return not report.errors and is_fast and is_prompt and is_steady


def _print_errors(report: _Report) -> None:
    write("FAIL: too many errors\n")
    for text, count in sorted(report.errors.items()):
        write(f"FAIL: ERROR({text}) -> {count}\n")


async def _perf(context: Context, settings: Settings, rate: int, client_count: int) -> _Report:
    """Write ``rate`` keys per second through ``client_count`` clients for 60 s, and delete them again."""
    prefix = context.text("prefix").encode()
    value = secrets.token_bytes(VALUE_BYTES)
    report = _Report()
    async with AsyncExitStack() as stack:
        clients = await _connect_clients(stack, settings, client_count)
        await _check_prefix_unused(clients[0], prefix)
        bar = ProgressBar(PERF_SECONDS)
        started = time.monotonic()
        # Each item in the channel allows one write. The channel buffers the permits of 1 s.
        send_permits, receive_permits = trio.open_memory_channel[None](rate)

        def elapsed_seconds() -> int:
            return min(PERF_SECONDS, int(time.monotonic() - started))

        async def work(client: RpcClient) -> None:
            async for _ in receive_permits.clone():
                key = prefix + secrets.token_bytes(KEY_BYTES // 2).hex().encode()
                await _timed_put(client, key, value, report)

        async with trio.open_nursery() as nursery:
            bar_scope = await nursery.start(_shown_until_cancelled, bar, elapsed_seconds)
            async with trio.open_nursery() as workers:
                for client in clients:
                    workers.start_soon(work, client)
                await _issue_permits(send_permits, rate, started)
            report.seconds = time.monotonic() - started
            bar_scope.cancel()
        bar.finish()
        await _clean_up(context, settings, clients[0], prefix)
    return report


async def _shown_until_cancelled(
    bar: ProgressBar,
    done: Callable[[], int],
    task_status: trio.TaskStatus[trio.CancelScope] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Redraw the bar with the value of ``done``, until the scope passed to ``task_status`` is cancelled."""
    with trio.CancelScope() as scope:
        task_status.started(scope)
        while True:
            bar.done = done()
            bar.show()
            await trio.sleep(SHOW_SECONDS)


async def _issue_permits(permits: trio.MemorySendChannel[None], rate: int, started: float) -> None:
    """Issue ``rate`` write permits per second, with backpressure if the cluster is slower."""
    issued_count = 0
    async with permits:
        with trio.move_on_after(PERF_SECONDS):
            while True:
                due_count = int((time.monotonic() - started) * rate) - issued_count
                for _ in range(due_count):
                    await permits.send(None)
                issued_count += due_count
                await trio.sleep(TICK_SECONDS)


def datascale(context: Context) -> None:
    """Run ``check datascale``: write many keys and report the member's memory growth."""
    keys, clients = _selected_load(context, _DATASCALE_LOADS)
    report = _Report()
    growth_bytes = context.run(_datascale, context, context.settings(), keys, clients, report)
    if report.errors:
        _print_errors(report)
        raise Failure(ERROR, "")
    write(f"PASS: Approximate system memory used : {growth_bytes / (1 << 20):.2f} MB.\n")


async def _datascale(
    context: Context, settings: Settings, keys: int, client_count: int, report: _Report
) -> float:
    """Write the keys, clean up, and return the member's memory growth in bytes."""
    prefix = context.text("prefix").encode()
    value = secrets.token_bytes(PAIR_BYTES // 2)
    async with AsyncExitStack() as stack:
        clients = await _connect_clients(stack, settings, client_count)
        await _check_prefix_unused(clients[0], prefix)
        bytes_before = _memory(settings, "before")
        write(
            f"Start data scale check for work load [{keys} key-value pairs, {PAIR_BYTES} bytes per"
            f" key-value, {client_count} concurrent clients].\n"
        )
        bar = ProgressBar(keys)
        numbers = iter(range(keys))  # shared by the workers, so each key is written once

        async def work(client: RpcClient) -> None:
            for number in numbers:
                key = prefix + (b"%d" % number).zfill(PAIR_BYTES // 2)
                await _timed_put(client, key, value, report)

        async with trio.open_nursery() as nursery:
            bar_scope = await nursery.start(_shown_until_cancelled, bar, report.finished_writes)
            async with trio.open_nursery() as workers:
                for client in clients:
                    workers.start_soon(work, client)
                await trio.lowlevel.checkpoint()  # lets the workers start
            bar_scope.cancel()
        bar.finish()
        growth_bytes = _memory(settings, "after") - bytes_before
        await _clean_up(context, settings, clients[0], prefix)
    return growth_bytes


def _memory(settings: Settings, when: str) -> float:
    """Return the first endpoint's resident memory in bytes. Raises ``Failure`` if unavailable.

    ``when`` is "before" or "after", for the error message.
    """
    try:
        return _resident_bytes(settings, settings.endpoints[0].strip())
    except (OSError, ValueError) as error:
        if isinstance(error, urllib.error.HTTPError):
            error.close()
        write(f"fetch error: {error}\n")
    write(f"FAIL: Could not read {RESIDENT_METRIC} {when} the put operations.\n")
    raise Failure(ERROR, "")


def _resident_bytes(settings: Settings, url: str) -> float:
    """Read a member's resident memory from ``/metrics``. Raises ``OSError`` or ``ValueError``."""
    # Fixed: it limits silence, not the transfer.
    for line in read_metrics(settings, url, seconds=10).decode().splitlines():
        if line.startswith(RESIDENT_METRIC + " "):
            return float(line.split()[1])
    raise ValueError(f"could not find: {RESIDENT_METRIC}")


BAR_COLUMNS_MIN = 3


class ProgressBar:
    """A one-line progress bar. ``show`` redraws it and ``finish`` ends the line."""

    def __init__(self, total: int) -> None:
        self._total = total
        self._started = time.monotonic()
        self.done = 0

    def show(self) -> None:
        """Draw the current progress."""
        left = self._time_left()
        self._draw(f" {left}" if left else "")

    def finish(self) -> None:
        """Draw the final state with the elapsed time."""
        self.done = self._total
        took = max(1, round(time.monotonic() - self._started))
        self._draw(f" {duration_text(took)}")
        write("\n")

    def _time_left(self) -> str:
        """Return the estimated remaining time, such as ``01m30s``; "" if there is none to show."""
        if not 0 < self.done < self._total:
            return ""
        passed = time.monotonic() - self._started
        seconds = round(passed / self.done * (self._total - self.done))
        return f"{seconds // 60:02d}m{seconds % 60:02d}s" if seconds else ""

    def _draw(self, tail: str) -> None:
        """Redraw the line in etcdctl's style, ending with ``tail``. Omit the bar if it does not fit."""
        head = f" {self.done} / {self._total} "
        percent = f" {100 * self.done / self._total:7.2f}%"
        # The two ends of the bar take 2 columns, and the last column of the terminal stays empty.
        width = self._terminal_columns() - len(head) - len(percent) - len(tail) - 3
        bar = ""
        if width >= BAR_COLUMNS_MIN:
            filled = width * self.done // self._total
            # The bar looks like "Booooo     !".
            bar = "B" + ("o" * filled).ljust(width) + "!"
        else:
            head = head.rstrip()
        write("\r" + head + bar + percent + tail)

    @staticmethod
    def _terminal_columns() -> int:
        try:
            return os.get_terminal_size(1).columns
        except OSError:
            return 0
