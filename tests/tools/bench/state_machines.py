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
from tercet.jepsen_like.real.port_reservation import held_ports

from .counter import COUNTER_FLAGS
from .h2load import Load, LoadFailed, run_h2load
from .payloads import OPERATIONS, grpc_frame
from .targets import Target, TargetFailed
from tests.tools.cpu_time import cpu_seconds

_MEMBERS: Final = 3
_CALLS_PER_SECOND: Final = 15_000.0  # estimated throughput, used to size the runs
_CALLS_PER_CALLER: Final = 1_000.0  # the same estimate per in-flight call
_TIMEOUT_SECONDS: Final = 60.0
_CALLS_TIMEOUT_SECONDS: Final = 300.0  # for all calls of the Python client
_PATH: Final = "/tercetpb.Machines/Call"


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
    throughput: float  # calls per second
    cpu_us: float  # per call


class _Variant(NamedTuple):
    """A way to call a running cluster. ``measure`` returns only the CPU time of its Python callers."""

    name: str
    measure: Callable[[Target, Load, int], _Sample]
    calls_factor: int  # a faster variant needs more calls for the same duration


def measure_machines(
    load: Load, seconds: float, rounds: int, progress: Callable[[str], None]
) -> Iterator[MachineRow]:
    """Run the benchmark. PySyncObj is included only if it is installed.

    Raises:
        LoadFailed, TargetFailed: A process did not respond, or the counter has the wrong value.
    """
    in_flight = load.connections * load.streams
    calls = max(4 * in_flight, int(seconds * min(_CALLS_PER_SECOND, _CALLS_PER_CALLER * in_flight)))
    samples: dict[str, list[_Sample]] = {}
    variants = list(_VARIANTS)
    for number in range(1, rounds + 1):
        with tempfile.TemporaryDirectory(prefix="tercet-bench-", dir=".") as temporary:
            directory = Path(temporary).resolve()
            progress(f"round {number}: tercet")
            with Target("tercet", _MEMBERS, directory, COUNTER_FLAGS) as target:
                for variant in variants:
                    samples.setdefault(variant.name, []).append(
                        _measure_variant(target, variant, load, calls)
                    )
            for what, program in _PROGRAMS.items():
                progress(f"round {number}: {what}")
                arguments = (str(in_flight), str(seconds), str(directory))
                samples.setdefault(what, []).append(_measure_embedded(program, arguments, seconds))
        variants.reverse()  # so that the same variant does not always run first
    for what in samples:
        yield _median_row(what, samples[what], put_samples=samples["Put"])


def _median_row(what: str, samples: list[_Sample], put_samples: list[_Sample]) -> MachineRow:
    """Return the medians of one sample per round. Each ratio compares the samples of the same round."""
    pairs = zip(samples, put_samples, strict=True)
    return MachineRow(
        what,
        throughput=round(statistics.median(sample.throughput for sample in samples)),
        ratio=round(statistics.median(sample.throughput / put.throughput for sample, put in pairs), 2),
        cpu_us=round(statistics.median(sample.cpu_us for sample in samples), 1),
    )


def _measure_variant(target: Target, variant: _Variant, load: Load, calls: int) -> _Sample:
    """Run a variant, and add the members' CPU time to that of its callers."""
    calls *= variant.calls_factor
    cpu_before = target.cpu_seconds()
    callers = variant.measure(target, load, calls)
    members_cpu_us = (target.cpu_seconds() - cpu_before) / calls * 1e6
    return _Sample(callers.throughput, members_cpu_us + callers.cpu_us)


def _put(target: Target, load: Load, calls: int) -> _Sample:
    put = next(operation for operation in OPERATIONS if operation.name == "put")
    return _Sample(run_h2load(target.url(put.path), put.body, load, calls).throughput, cpu_us=0.0)


def _add(target: Target, load: Load, calls: int) -> _Sample:
    request = rpc.CallRequest(machine="counter", method="add", arguments="[1]")
    body = grpc_frame(request.SerializeToString())
    with _expect_counter_to_advance(target, calls):
        return _Sample(run_h2load(target.url(_PATH), body, load, calls).throughput, cpu_us=0.0)


def _call_with_shared_client(target: Target, load: Load, calls: int) -> _Sample:
    """Call from the same number of tasks that share one client, like PySyncObj's callers."""
    return _call(target, Load(1, load.connections * load.streams), calls)


def _call(target: Target, load: Load, calls: int) -> _Sample:
    """Call from tasks that use ``tercet.connect`` and ``Client.call``, like an application."""
    endpoint = f"127.0.0.1:{target.leader_port}"
    argv = [sys.executable, "-m", "tests.tools.bench.counter_clients", endpoint]
    argv += map(str, (load.connections, load.streams, calls))
    with _expect_counter_to_advance(target, calls):
        process = subprocess.run(argv, capture_output=True, text=True, timeout=_CALLS_TIMEOUT_SECONDS)
    if process.returncode:
        raise LoadFailed(f"the Python client failed: {process.stderr}")
    return _Sample(*map(float, process.stdout.split()))


@contextmanager
def _expect_counter_to_advance(target: Target, calls: int) -> Iterator[None]:
    """Raise ``LoadFailed`` unless the counter advances by ``calls`` during the block."""
    before = _read_counter(target)
    yield
    counted = _read_counter(target) - before
    if counted != calls:
        raise LoadFailed(f"{calls} calls were made, but the counter advanced by {counted}")


_VARIANTS: Final = (
    _Variant("Put", _put, calls_factor=1),
    _Variant("Counter.add", _add, calls_factor=1),
    _Variant("db.call(Counter.add)", _call, calls_factor=3),
    _Variant("db.call, one shared client", _call_with_shared_client, calls_factor=3),
)


def _read_counter(target: Target) -> int:
    endpoint = f"127.0.0.1:{target.leader_port}"
    argv = [sys.executable, "-m", "tercet.net.cli.ctl", "--endpoints", endpoint, "call", "counter.read"]
    process = subprocess.run(argv, capture_output=True, text=True, timeout=_TIMEOUT_SECONDS)
    if process.returncode:
        raise TargetFailed(f"failed to read the counter: {process.stderr}")
    return int(json.loads(process.stdout))


#: Python arguments of the programs that embed a member and call it.
_PROGRAMS: Final[dict[str, tuple[str, ...]]] = {
    "db.call, embedded member": ("-m", "tests.tools.bench.embedded_counter"),
}
if find_spec("pysyncobj") is not None:
    _PROGRAMS["PySyncObj"] = (str(Path(__file__).with_name("pysyncobj_counter.py")),)


def _measure_embedded(program: Sequence[str], arguments: Sequence[str], seconds: float) -> _Sample:
    """Start 3 embedded members whose leader calls the counter for ``seconds``."""
    with ExitStack() as stack, selectors.DefaultSelector() as selector:
        ports = ",".join(map(str, held_ports(_MEMBERS, stack)))
        members = []
        for number in range(_MEMBERS):
            argv = [sys.executable, *program, str(number), ports, *arguments]
            process = subprocess.Popen(argv, stdout=subprocess.PIPE, text=True)
            stack.callback(_kill, process)
            selector.register(process.stdout, selectors.EVENT_READ)  # type: ignore[arg-type]
            members.append(process)
        _next_printed_number(selector)  # wait for the start signal
        cpu_before = sum(cpu_seconds(process.pid) for process in members)
        throughput = _next_printed_number(selector)
        if not throughput:
            raise TargetFailed(f"no embedded call finished in {seconds:g} s: use a higher --seconds")
        spent = sum(cpu_seconds(process.pid) for process in members) - cpu_before
        return _Sample(throughput, spent / (throughput * seconds) * 1e6)


def _next_printed_number(selector: selectors.BaseSelector) -> float:
    """Return the next number that the leader prints."""
    ready = selector.select(_TIMEOUT_SECONDS)
    if not ready:
        raise TargetFailed(f"the members printed nothing for {_TIMEOUT_SECONDS:.0f} s")
    key, _ = ready[0]
    line = key.fileobj.readline().strip()  # type: ignore[union-attr]
    try:
        return float(line)
    except ValueError:
        raise TargetFailed(line or "a member exited; see its output above") from None


def _kill(process: subprocess.Popen[str]) -> None:
    process.kill()
    process.communicate()
