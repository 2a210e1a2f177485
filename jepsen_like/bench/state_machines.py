"""A counter as a state machine of one's own, beside our own Put and beside PySyncObj, in the same rounds.

Three members each, on one machine. Ours sync every call to the disk before they answer; PySyncObj answers
from memory, before anything reaches a disk.

Our counter is called by ``h2load``, a request for each call, as from any language; and by our own client in a
process beside the members, whose calls travel in company. There all tasks use one client, as those of one
program do, or as many clients as there are connections. And it is called from inside a member, by tasks of
the program in which the leader runs: the only way in which PySyncObj can be called.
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

from ..real.port_reservation import held_ports
from .h2load import Load, LoadFailed, run_h2load
from .payloads import OPERATIONS, grpc_frame
from .targets import Target, TargetFailed, cpu_seconds

__all__ = ["MachineRow", "measure_machines"]

_MEMBERS: Final = 3
_CALLS_A_SECOND: Final = 15_000.0  # to size the runs with ...
_CALLS_OF_ONE: Final = 1_000.0  # ... and of each that is under way
_PATIENCE: Final = 60.0
_CALLS_PATIENCE: Final = 300.0  # for all calls of our client
_PATH: Final = "/tercetpb.Machines/Call"
_PLACE: Final = "tercet.jepsen_like.bench.counter:Counter"


class MachineRow(NamedTuple):
    """Calls a second, those as a part of our Put's in the same rounds, and the CPU time of all members.

    Callers are in it where they are Python: those of PySyncObj in its leader, ours in a process of their own.
    """

    what: str
    throughput: float
    ratio: float
    cpu_us: float  # a call

    def as_json(self) -> dict[str, object]:
        return self._asdict()


class _Sample(NamedTuple):
    throughput: float
    cpu_us: float


def measure_machines(
    load: Load, seconds: float, rounds: int, progress: Callable[[str], None]
) -> Iterator[MachineRow]:
    """Measure; PySyncObj only where it is installed.

    Raises:
        LoadFailed, TargetFailed: something did not answer, or the counter has counted wrongly.
    """
    in_flight = load.connections * load.streams
    calls = max(4 * in_flight, int(seconds * min(_CALLS_A_SECOND, _CALLS_OF_ONE * in_flight)))
    found: dict[str, list[_Sample]] = {}
    for number in range(1, rounds + 1):
        with tempfile.TemporaryDirectory(prefix="tercet-bench-", dir=".") as folder:
            progress(f"round {number}: tercet")
            with Target("tercet", _MEMBERS, Path(folder).resolve(), ("--machine", _PLACE)) as target:
                for what, measure, times in _WAYS[:: 1 if number % 2 else -1]:
                    before = target.cpu_seconds()
                    measured = measure(target, load, times * calls)
                    cpu_us = (target.cpu_seconds() - before) / (times * calls) * 1e6 + measured.cpu_us
                    found.setdefault(what, []).append(_Sample(measured.throughput, cpu_us))
            for what, program in _PROGRAMS.items():
                progress(f"round {number}: {what}")
                more = (str(in_flight), str(seconds), str(Path(folder).resolve()))
                found.setdefault(what, []).append(_from_inside(program, more, seconds))
    for what in (*(name for name, _, _ in _WAYS), *_PROGRAMS):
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
    """As many tasks, but of one program with one client: what PySyncObj's callers are."""
    return _call(target, Load(1, load.connections * load.streams), calls)


def _call(target: Target, load: Load, calls: int) -> _Sample:
    """As an application does: tasks that use ``tercet.connect`` and ``Client.call``."""
    endpoint = f"127.0.0.1:{target.leader_port}"
    words = [sys.executable, "-m", "tercet.jepsen_like.bench.counter_clients", endpoint]
    words += map(str, (load.connections, load.streams, calls))
    with _counting(target, calls):
        done = subprocess.run(words, capture_output=True, text=True, timeout=_CALLS_PATIENCE)
    if done.returncode:
        raise LoadFailed(f"our client failed: {done.stderr}")
    return _Sample(*map(float, done.stdout.split()))


@contextmanager
def _counting(target: Target, calls: int) -> Iterator[None]:
    """Raise ``LoadFailed`` unless the counter counts so many calls meanwhile."""
    before = _value(target)
    yield
    counted = _value(target) - before
    if counted != calls:
        raise LoadFailed(f"{calls} calls were made, but the counter has counted {counted}")


#: What is measured, and of how many calls: the quicker ones need more for the same time.
_WAYS: Final = (
    ("Put", _put, 1),
    ("Counter.add", _add, 1),
    ("db.call(Counter.add)", _call, 3),
    ("the same, one client", _call_through_one, 3),
)


def _value(target: Target) -> int:
    endpoint = f"127.0.0.1:{target.leader_port}"
    words = [sys.executable, "-m", "tercet.net.cli.ctl", "--endpoints", endpoint, "call", "counter.read"]
    done = subprocess.run(words, capture_output=True, text=True, timeout=_PATIENCE)
    if done.returncode:
        raise TargetFailed(f"the counter does not answer: {done.stderr}")
    return int(json.loads(done.stdout))


#: Members that call themselves, as Python is started with them.
_PROGRAMS: Final[dict[str, tuple[str, ...]]] = {
    "the same, from inside a member": ("-m", "tercet.jepsen_like.bench.embedded_counter"),
}
if find_spec("pysyncobj") is not None:
    _PROGRAMS["PySyncObj"] = (str(Path(__file__).with_name("pysyncobj_counter.py")),)


def _from_inside(program: Sequence[str], more: Sequence[str], seconds: float) -> _Sample:
    """Start three members, of which the leader calls the counter for so long."""
    with ExitStack() as stack, selectors.DefaultSelector() as selector:
        ports = ",".join(map(str, held_ports(_MEMBERS, stack)))
        members = []
        for number in range(_MEMBERS):
            words = [sys.executable, *program, str(number), ports, *more]
            process = subprocess.Popen(words, stdout=subprocess.PIPE, text=True)
            stack.callback(_kill, process)
            selector.register(process.stdout, selectors.EVENT_READ)  # type: ignore[arg-type]
            members.append(process)
        _next_number(selector)  # it has begun
        before = sum(cpu_seconds(process.pid) for process in members)
        throughput = _next_number(selector)
        spent = sum(cpu_seconds(process.pid) for process in members) - before
        return _Sample(throughput, spent / (throughput * seconds) * 1e6)


def _next_number(selector: selectors.BaseSelector) -> float:
    """What the leader says next."""
    ready = selector.select(_PATIENCE)
    if not ready:
        raise TargetFailed(f"the members have said nothing for {_PATIENCE:.0f} s")
    line = ready[0][0].fileobj.readline().strip()  # type: ignore[union-attr]
    try:
        return float(line)
    except ValueError:
        raise TargetFailed(line or "a member has ended; see above") from None


def _kill(process: subprocess.Popen[str]) -> None:
    process.kill()
    process.communicate()
