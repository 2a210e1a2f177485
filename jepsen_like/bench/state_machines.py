"""Benchmark a user-defined counter against Tercet's Put and against PySyncObj, in the same rounds.

Each cluster has 3 members on one host. Tercet fsyncs every call before it responds; PySyncObj responds from
memory, before anything reaches a disk.

Tercet's counter is called in three ways:

- By ``h2load``, with one request per call, as from any language.
- By the Python client in a separate process, which batches calls. The tasks share either one client, as in a
  single program, or one client per connection.
- By tasks in the program that embeds the leader. This is the only way to call PySyncObj.
"""

from __future__ import annotations

import json
import selectors
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NamedTuple

from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.common.portable import cpu_seconds

from ..real.port_reservation import held_ports
from .h2load import Load, LoadFailed, run_h2load
from .payloads import OPERATIONS, grpc_frame
from .targets import Target, TargetFailed

__all__ = ["MachineRow", "measure_machines"]

_MEMBERS: Final = 3
_CALLS_PER_SECOND: Final = 15_000.0  # estimated throughput, used to size the runs
_CALLS_PER_CALLER: Final = 1_000.0  # the same estimate per in-flight call
_TIMEOUT_SECONDS: Final = 60.0
_CALLS_TIMEOUT_SECONDS: Final = 300.0  # for all calls of the Python client
_PATH: Final = "/tercetpb.Machines/Call"
_COUNTER_CLASS: Final = "tercet.jepsen_like.bench.counter:Counter"


class MachineRow(NamedTuple):
    """One result: calls per second, their ratio to Put in the same rounds, and the CPU time of all members.

    The CPU time includes Python callers: PySyncObj's run in its leader, Tercet's in a separate process.
    """

    what: str
    throughput: float
    ratio: float
    cpu_us: float  # per call

    def as_json(self) -> dict[str, object]:
        return self._asdict()


class _Sample(NamedTuple):
    throughput: float
    cpu_us: float


def measure_machines(
    load: Load, seconds: float, rounds: int, progress: Callable[[str], None]
) -> Iterator[MachineRow]:
    """Run the benchmark. PySyncObj is included only if it is installed.

    Raises:
        LoadFailed, TargetFailed: A process did not respond, or the counter has the wrong value.
    """
    in_flight = load.connections * load.streams
    calls = max(4 * in_flight, int(seconds * min(_CALLS_PER_SECOND, _CALLS_PER_CALLER * in_flight)))
    found: dict[str, list[_Sample]] = {}
    for number in range(1, rounds + 1):
        with tempfile.TemporaryDirectory(prefix="tercet-bench-", dir=".") as directory:
            progress(f"round {number}: tercet")
            with Target(
                "tercet", _MEMBERS, Path(directory).resolve(), ("--machine", _COUNTER_CLASS)
            ) as target:
                for what, measure, times in _VARIANTS[:: 1 if number % 2 else -1]:
                    before = target.cpu_seconds()
                    measured = measure(target, load, times * calls)
                    cpu_us = (target.cpu_seconds() - before) / (times * calls) * 1e6 + measured.cpu_us
                    found.setdefault(what, []).append(_Sample(measured.throughput, cpu_us))
            for what, program in _PROGRAMS.items():
                progress(f"round {number}: {what}")
                more = (str(in_flight), str(seconds), str(Path(directory).resolve()))
                found.setdefault(what, []).append(_measure_embedded(program, more, seconds))
    for what in (*(name for name, _, _ in _VARIANTS), *_PROGRAMS):
        pairs = zip(found[what], found["Put"], strict=True)
        yield MachineRow(
            what,
            round(statistics.median(sample.throughput for sample in found[what])),
            round(statistics.median(mine.throughput / base.throughput for mine, base in pairs), 2),
            round(statistics.median(sample.cpu_us for sample in found[what]), 1),
        )


def _put(target: Target, load: Load, calls: int) -> _Sample:
    operation = next(one for one in OPERATIONS if one.name == "put")
    return _Sample(run_h2load(target.url(operation.path), operation.body, load, calls).throughput, 0.0)


def _add(target: Target, load: Load, calls: int) -> _Sample:
    request = rpc.CallRequest(machine="counter", method="add", arguments="[1]")
    body = grpc_frame(request.SerializeToString())
    with _counting(target, calls):
        return _Sample(run_h2load(target.url(_PATH), body, load, calls).throughput, 0.0)


def _call_through_one(target: Target, load: Load, calls: int) -> _Sample:
    """Call from the same number of tasks that share one client, like PySyncObj's callers."""
    return _call(target, Load(1, load.connections * load.streams), calls)


def _call(target: Target, load: Load, calls: int) -> _Sample:
    """Call from tasks that use ``tercet.connect`` and ``Client.call``, like an application."""
    endpoint = f"127.0.0.1:{target.leader_port}"
    argv = [sys.executable, "-m", "tercet.jepsen_like.bench.counter_clients", endpoint]
    argv += map(str, (load.connections, load.streams, calls))
    with _counting(target, calls):
        done = subprocess.run(argv, capture_output=True, text=True, timeout=_CALLS_TIMEOUT_SECONDS)
    if done.returncode:
        raise LoadFailed(f"the Python client failed: {done.stderr}")
    return _Sample(*map(float, done.stdout.split()))


@contextmanager
def _counting(target: Target, calls: int) -> Iterator[None]:
    """Raise ``LoadFailed`` unless the counter advances by ``calls`` during the block."""
    before = _value(target)
    yield
    counted = _value(target) - before
    if counted != calls:
        raise LoadFailed(f"{calls} calls were made, but the counter advanced by {counted}")


#: Each variant's name, function and call multiplier; faster variants need more calls for the same duration.
_VARIANTS: Final = (
    ("Put", _put, 1),
    ("Counter.add", _add, 1),
    ("db.call(Counter.add)", _call, 3),
    ("db.call, one shared client", _call_through_one, 3),
)


def _value(target: Target) -> int:
    endpoint = f"127.0.0.1:{target.leader_port}"
    argv = [sys.executable, "-m", "tercet.net.cli.ctl", "--endpoints", endpoint, "call", "counter.read"]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=_TIMEOUT_SECONDS)
    if done.returncode:
        raise TargetFailed(f"failed to read the counter: {done.stderr}")
    return int(json.loads(done.stdout))


#: Python arguments of the programs that embed a member and call it.
_PROGRAMS: Final[dict[str, tuple[str, ...]]] = {
    "db.call, embedded member": ("-m", "tercet.jepsen_like.bench.embedded_counter"),
}
if find_spec("pysyncobj") is not None:
    _PROGRAMS["PySyncObj"] = (str(Path(__file__).with_name("pysyncobj_counter.py")),)


def _measure_embedded(program: Sequence[str], more: Sequence[str], seconds: float) -> _Sample:
    """Start 3 embedded members whose leader calls the counter for ``seconds``."""
    with ExitStack() as stack, selectors.DefaultSelector() as selector:
        ports = ",".join(map(str, held_ports(_MEMBERS, stack)))
        members = []
        for number in range(_MEMBERS):
            argv = [sys.executable, *program, str(number), ports, *more]
            process = subprocess.Popen(argv, stdout=subprocess.PIPE, text=True)
            stack.callback(_kill, process)
            selector.register(process.stdout, selectors.EVENT_READ)  # type: ignore[arg-type]
            members.append(process)
        _next_number(selector)  # wait for the start signal
        before = sum(cpu_seconds(process.pid) for process in members)
        throughput = _next_number(selector)
        if not throughput:
            raise TargetFailed(f"no embedded call finished in {seconds:g} s: use a higher --seconds")
        spent = sum(cpu_seconds(process.pid) for process in members) - before
        return _Sample(throughput, spent / (throughput * seconds) * 1e6)


def _next_number(selector: selectors.BaseSelector) -> float:
    """Return the next number that the leader prints."""
    ready = selector.select(_TIMEOUT_SECONDS)
    if not ready:
        raise TargetFailed(f"the members printed nothing for {_TIMEOUT_SECONDS:.0f} s")
    line = ready[0][0].fileobj.readline().strip()  # type: ignore[union-attr]
    try:
        return float(line)
    except ValueError:
        raise TargetFailed(line or "a member exited; see its output above") from None


def _kill(process: subprocess.Popen[str]) -> None:
    process.kill()
    process.communicate()
