"""``python -m tests.tools features``: run each load on each interface in turn, and print a Markdown table."""

from __future__ import annotations

import os
import resource
import secrets
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple, TypeAlias

import click

from . import tool_loads
from .catalog import FEATURES
from .servers import ETCD, TERCET, Cluster
from .stopwatch import Sample, Stopwatch
from tests.support.paths import ROOT
from tests.tools.bench.nodes import Node
from tests.tools.programs import VENV, make

PACKAGES: Final = ROOT / VENV / "peers/site-packages"
HEADER: Final = (
    "| Load | Interface | Client, ms | Members, ms | Client / peer | Both / peer | Secret / plain |\n"
    "|---|---|---:|---:|---:|---:|---:|"
)
PEERS: Final = {"Trio": "aetcd", "asyncio": "aetcd", "blocking": "etcd-sdk-python", "CLI": "CLI"}

#: Runs the load of a feature with a size. It returns None if there is no such load.
_Sampler: TypeAlias = Callable[[str, int], Sample | None]


class Round(NamedTuple):
    plain: Sample
    with_secret: Sample
    peer: Sample | None


def _children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _sample_tool(cluster: Cluster, feature: str, size: int) -> Sample | None:
    load = getattr(tool_loads, feature, None)
    if load is None or (cluster.programs is ETCD and feature not in tool_loads.ETCD_LOADS):
        return None
    stopwatch = Stopwatch(cluster.pids, _children_cpu_seconds)
    load(cluster, size, stopwatch)
    return stopwatch.sample


def _open_sampler(stack: ExitStack, cluster: Cluster, interface: str) -> _Sampler:
    if interface == "CLI":
        return partial(_sample_tool, cluster)
    node = Node(stack, f"{__package__}.client_node", interface, cluster.endpoint, cluster.secret)

    def sample(feature: str, size: int) -> Sample | None:
        seconds = node.call("sample", feature, size, cluster.pids)
        return seconds and Sample(*seconds)

    return sample


def _round(samplers: Sequence[_Sampler], feature: str, size: int) -> Round | None:
    plain = samplers[0](feature, size)
    if plain is None:
        return None
    with_secret = samplers[1](feature, size)
    assert with_secret is not None
    return Round(plain, with_secret, samplers[2](feature, size))


def table_row(title: str, interface: str, rounds: Sequence[Round]) -> str:
    """Return the medians of the CPU times, and of the ratios within each round."""
    cells = [f"{1000 * median(column):,.1f}" for column in zip(*(each.plain for each in rounds), strict=True)]
    pairs = [(each.plain, each.peer) for each in rounds if each.peer]
    columns = (
        [ours.client / theirs.client for ours, theirs in pairs if theirs.client],
        [sum(ours) / sum(theirs) for ours, theirs in pairs],
        [sum(each.with_secret) / sum(each.plain) for each in rounds],
    )
    cells += [f"{median(ratios):.2f}" if ratios else "" for ratios in columns]
    return f"| {' | '.join([title, interface, *cells])} |"


def measure(
    features: Sequence[str], interfaces: Sequence[str], scale: str, *, members: int, rounds: int
) -> Iterator[str]:
    """Yield the rows of one scale, "small" or "large". A first round of each row is not counted."""
    with tempfile.TemporaryDirectory(prefix="tercet-bench-") as directory, ExitStack() as stack:
        plain = Cluster(stack, Path(directory, "plain"), TERCET)
        closed = Cluster(stack, Path(directory, "secret"), TERCET, secrets.token_hex(32))
        etcd = Cluster(stack, Path(directory, "etcd"), ETCD)
        for cluster in (plain, closed, etcd):
            cluster.start(members)
        samplers = {
            name: [
                _open_sampler(stack, *side) for side in ((plain, name), (closed, name), (etcd, PEERS[name]))
            ]
            for name in interfaces
        }
        for feature in features:
            size = getattr(FEATURES[feature], scale)
            for cluster in (plain, closed, etcd):
                cluster.prepare(feature, scale)
            for interface in interfaces:
                run = partial(_round, samplers[interface], feature, size)
                if run():
                    results = [result for _ in range(rounds) if (result := run())]
                    yield table_row(FEATURES[feature].title.format(f"{size:,}"), interface, results)


@click.command()
@click.option(
    "--feature", "features", multiple=True, type=click.Choice(list(FEATURES)), help="[default: all]"
)
@click.option(
    "--interface", "interfaces", multiple=True, type=click.Choice(list(PEERS)), help="[default: all]"
)
@click.option(
    "--size", "scales", multiple=True, type=click.Choice(["small", "large"]), help="[default: both]"
)
@click.option(
    "--members", default=1, show_default=True, type=click.IntRange(1, 7), help="Size of each cluster."
)
@click.option("--rounds", default=5, show_default=True, type=click.IntRange(1), help="Samples of each load.")
def main(
    features: Sequence[str], interfaces: Sequence[str], scales: Sequence[str], members: int, rounds: int
) -> None:
    """Measure the CPU time of each public feature on Trio, asyncio, the blocking client and the CLI.

    The peers are aetcd, etcd-sdk-python and etcd's tools, each with etcd as its server. A library repeats a
    single call 20 times, and a tool makes it once. All processes share one core, because waking a thread on
    another core has a varying cost. Fails if a call returns a wrong result. Use an idle Linux host.
    """
    make(f"{VENV}/peers/.installed", "etcd-tools")
    os.environ["PYTHONPATH"] = f"{os.environ.get('PYTHONPATH', ROOT)}:{PACKAGES}"
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    selected = [feature for feature in FEATURES if feature in features or not features]
    click.echo(HEADER)
    for scale in scales or ("small", "large"):
        for row in measure(selected, interfaces or list(PEERS), scale, members=members, rounds=rounds):
            click.echo(row)
