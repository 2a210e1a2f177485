"""``python -m tests.tools service``: run each load on each deployment in turn, and print a Markdown table."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import click

from tercet.jepsen_like.real.port_reservation import held_ports
from tercet.sim.applications.servers.programs import KINDS
from tercet.sim.common.extensions import ServerError

from .loads import LOADS
from tests.support.e2e.non_root import AS_NON_ROOT
from tests.support.paths import ROOT
from tests.tools.bench.nodes import Node, open_cluster
from tests.tools.cpu_time import thread_cpu_seconds
from tests.tools.programs import VENV, make

PACKAGES: Final = ROOT / VENV / "pgqueuer/site-packages"
HEADER: Final = (
    "| Load | PostgreSQL, CPU µs | Trio, CPU µs | asyncio, CPU µs "
    "| PostgreSQL, ms | Trio, ms | asyncio, ms |\n|---|---:|---:|---:|---:|---:|---:|"
)


class Sample(NamedTuple):
    cpu_microseconds: float  # per call, in all processes
    latency_ms: float


class Deployment:
    """The nodes of the service on one database. The callers and the worker run in ``caller``."""

    def __init__(self, nodes: Sequence[Node], caller: Node) -> None:
        self._nodes = nodes
        self._caller = caller
        caller.call("prepare")

    def sample(self, title: str, seconds: float) -> Sample:
        """Measure one of ``LOADS``. Each of its callers makes at least one call."""
        before = self._cpu_seconds_by_thread()
        calls, latency = self._caller.call("sample", title, seconds)
        after = self._cpu_seconds_by_thread()
        cpu_seconds = sum(total - before.get(thread, 0) for thread, total in after.items())
        return Sample(cpu_seconds / calls * 1e6, latency * 1000)

    def _cpu_seconds_by_thread(self) -> dict[int, float]:
        seconds: dict[int, float] = {}
        for node in self._nodes:
            for pid in node.call("pids"):
                with suppress(FileNotFoundError):  # an autovacuum worker may have just exited
                    seconds |= thread_cpu_seconds(pid)
        return seconds


@contextmanager
def open_tercet(loop: str) -> Iterator[Deployment]:
    """Start three nodes on ``trio`` or ``asyncio``. The callers run on a follower, as most callers do."""
    with open_cluster(f"{__package__}.on_tercet", loop) as nodes:
        followers = [node for node in nodes if not node.call("is_leader")]
        yield Deployment(nodes, followers[0])


@contextmanager
def open_postgresql() -> Iterator[Deployment]:
    """Start one node, and a server with the default settings, which sync each commit."""
    with tempfile.TemporaryDirectory(prefix="tercet-bench-") as directory, ExitStack() as stack:
        [port] = held_ports(1, stack)
        data = Path(directory, "data")
        _pg_ctl(data, "init", "-o", "--no-sync --auth=trust --username=postgres --encoding=UTF8 --locale=C")
        _pg_ctl(data, "start", "-l", f"{directory}/log", "-o", f"-h 127.0.0.1 -p {port} -k ''")
        stack.callback(_pg_ctl, data, "stop", "--mode=immediate")
        node = Node(stack, f"{__package__}.on_postgresql", port)
        yield Deployment([node], node)


def _pg_ctl(data: Path, action: str, *options: str) -> None:
    try:
        program = KINDS["postgresql"].find_program().with_name("pg_ctl")
    except ServerError:
        raise click.ClickException(
            "PostgreSQL is missing: run `python -m tests.tools install debian`"
        ) from None
    if subprocess.call([*AS_NON_ROOT, program, action, "--silent", "-D", data, *options], cwd=data.parent):
        raise click.ClickException(f"pg_ctl {action} has failed; see its output above")


def table_row(title: str, samples: Sequence[Sequence[Sample]]) -> str:
    """Return the medians of each deployment's samples, with the ratios of its CPU time to the first's."""
    reference, *others = (median(sample.cpu_microseconds for sample in rounds) for rounds in samples)
    cells = [title, f"{reference:,.0f}"]
    cells += [f"{cpu:,.0f} ({cpu / reference:.2f})" for cpu in others]
    cells += [f"{median(sample.latency_ms for sample in rounds):,.2f}" for rounds in samples]
    return f"| {' | '.join(cells)} |"


@click.command()
@click.option("--rounds", default=5, show_default=True, type=click.IntRange(1),
              help="Samples of each load on each deployment.")  # fmt: skip
@click.option("--seconds", default=0.6, show_default=True, type=click.FloatRange(0),
              help="Duration of each sample.")  # fmt: skip
def main(rounds: int, seconds: float) -> None:
    """Compare reads, commands and jobs with PostgreSQL, in about two minutes. Use an idle host.

    Prints the table of docs/performance.md. Fails if a call returns a wrong result.
    """
    if find_spec("pgqueuer") is None:
        make(f"{VENV}/pgqueuer/.installed")
        os.environ["PYTHONPATH"] = f"{os.environ.get('PYTHONPATH', ROOT)}:{PACKAGES}"
    with (
        open_postgresql() as postgresql,
        open_tercet("trio") as on_trio,
        open_tercet("asyncio") as on_asyncio,
    ):
        deployments = (postgresql, on_trio, on_asyncio)
        click.echo(HEADER)
        for title in LOADS:
            for deployment in deployments:
                deployment.sample(title, seconds / 4)  # a warm-up
            samples = defaultdict(list)
            for _ in range(rounds):
                for deployment in deployments:
                    samples[deployment].append(deployment.sample(title, seconds))
            click.echo(table_row(title, list(samples.values())))
