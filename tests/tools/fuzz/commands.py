"""Send malformed byte streams to the client and peer ports of real members.

Without endpoints it starts 3 members itself, so that it can also check their logs, memory and liveness. The
exit status is 0 without findings, 1 with findings, and 2 if the run could not be completed.
"""

from __future__ import annotations

import http.client
import json
import re
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import SystemRandom
from typing import Any, Final

import click
import trio

from tercet.jepsen_like.real.processes import ProcessCluster
from tercet.net.common import portable
from tercet.sim.common.progress_bar import ProgressBar

from .canaries import FLAGS, Canaries
from .peer import PeerTarget
from .run import Endpoint, FuzzTotals, fuzz
from tests.tools.bench.targets import Target, TargetFailed

#: The allowed memory growth of a member: a fixed part for connections and caches, and a part per entry.
GROWTH_BYTES: Final = 96 << 20
GROWTH_BYTES_PER_ENTRY: Final = 4096
_HOST: Final = "127.0.0.1"
_LONG_ELECTION_TIMEOUT: Final = "--election-timeout=5000"
_ERROR_LINE: Final = re.compile(r'"level":\s*"(error|fatal|panic)"|^Traceback ', re.MULTILINE)


class _NotRun(click.ClickException):
    exit_code = 2


class _Members:
    """The members under test. Logs, memory and exit status are available only if the fuzzer started them."""

    def __init__(self, endpoints: list[Endpoint], local: ProcessCluster | None = None) -> None:
        self.endpoints = endpoints
        self._processes = local.processes if local else {}
        self._logs = {name: local.log_path(name) for name in local.names} if local else {}

    def rss_bytes(self) -> list[int]:
        """Return the resident memory of each member; empty for external members."""
        return [portable.memory_usage(process.pid).get("VmRSS", 0) for process in self._processes.values()]

    def exit_report(self) -> str:
        """Describe the first process that has exited, or return "" if all are running."""
        for name, process in self._processes.items():
            if process.poll() is not None:
                lines = self._logs[name].read_text("utf-8", errors="replace").splitlines()
                tail = "\n".join(line for line in lines[-60:] if '"level":"warn"' not in line)
                return f"member {name} exited with status {process.returncode}\n{tail}"
        return ""

    def error_lines(self, canaries: Canaries | None) -> list[str]:
        """Return the distinct log lines that report an error or leak a secret."""
        counts: Counter[str] = Counter()
        for path in self._logs.values():
            for line in path.read_text("utf-8", errors="replace").splitlines():
                if _ERROR_LINE.search(line) or (canaries is not None and canaries.leaks_in_log(line)):
                    without_numbers = re.sub(r"\d+", "#", line)  # so that repetitions count as one line
                    counts[without_numbers[:300]] += 1
        return [f"{count} times in the log: {line}" for line, count in sorted(counts.items())]

    def committed_entries(self) -> int:
        """Return the number of committed log entries."""
        host, port = self.endpoints[0].client
        variables, _ = _get_json(host, port, "/debug/vars")
        return int(variables.get("raft.status", {}).get("commit", 0))


def _get_json(host: str, port: int, path: str) -> tuple[Any, http.client.HTTPMessage]:
    """Return the decoded body and the headers of a response. Raise ``TargetFailed`` without a connection."""
    connection = http.client.HTTPConnection(host, port, timeout=10)
    try:
        connection.connect()
    except OSError as error:
        raise TargetFailed(
            f"cannot connect to {host}:{port} ({error.strerror or error}). Specify running members, "
            "or omit the endpoints to start a temporary cluster."
        ) from None
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return json.loads(response.read()), response.headers
    finally:
        connection.close()


def _query_peer_target(peer: tuple[str, int]) -> PeerTarget:
    """Query a peer port for the cluster ID and the member IDs."""
    host, port = peer
    members, headers = _get_json(host, port, "/members")
    cluster_id = int(headers.get("X-Etcd-Cluster-Id") or "0", 16)
    ids = [int(member["id"]) for member in members]
    member_id = ids[0]  # a guess, in case no member advertises this address
    for member in members:
        if any(url.endswith(f"{host}:{port}") for url in member["peerURLs"]):
            member_id = int(member["id"])
            break
    others = tuple(other for other in ids if other != member_id)
    return PeerTarget(cluster_id=cluster_id, member_id=member_id, others=others)


def _address(text: str) -> tuple[str, int]:
    host, _, port = text.removeprefix("http://").rstrip("/").rpartition(":")
    if not host or not port.isdigit():
        raise click.BadParameter(f"expected host:port, got {text!r}")
    return host, int(port)


@contextmanager
def _members(clients: Sequence[str], peers: Sequence[str], flags: Sequence[str]) -> Iterator[_Members]:
    """Yield the given members, or start 3 for the duration of the run.

    These get a long election timeout, so a failed request is caused by the fuzzer and not by a busy host.
    """
    if clients:
        peer_addresses: list[tuple[str, int] | None] = [_address(text) for text in peers]
        if not peers:
            peer_addresses = [None] * len(clients)
        endpoints = [
            Endpoint(_address(client), peer, _query_peer_target(peer) if peer else None)
            for client, peer in zip(clients, peer_addresses, strict=True)
        ]
        yield _Members(endpoints)
        return
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tercet-fuzz-")))
        local = stack.enter_context(Target("tercet", 3, directory, (*flags, _LONG_ELECTION_TIMEOUT))).cluster
        ports = zip(local.client_ports.values(), local.peer_ports.values(), strict=True)
        yield _Members(
            [
                Endpoint((_HOST, client), (_HOST, peer), _query_peer_target((_HOST, peer)))
                for client, peer in ports
            ],
            local,
        )


@click.command("fuzz")
@click.option(
    "--streams", default=100_000, show_default=True, type=click.IntRange(1), help="Number of streams to send."
)
@click.option("--seed", type=int, help="Random seed. Default: a new one, which is printed.")
@click.option(
    "--first", default=0, show_default=True, type=click.IntRange(0), help="Number of the first stream."
)
@click.option("--jobs", default=32, show_default=True, type=click.IntRange(1, 1000), help="Connections.")
@click.option("--client-endpoint", "clients", multiple=True, help="host:port of a member; may be repeated.")
@click.option("--peer-endpoint", "peers", multiple=True, help="The members' peer ports, in the same order.")
@click.option(
    "--auth", is_flag=True, help="Enable authentication, fuzz as unprivileged users, and check for leaks."
)
@click.option("--json", "as_json", is_flag=True, help="Print the report as one JSON object.")
def fuzz_command(
    streams: int, seed: int | None, first: int, jobs: int, clients: tuple[str, ...], peers: tuple[str, ...],
    auth: bool, as_json: bool,
) -> None:  # fmt: skip
    """Send malformed byte streams to the client and peer ports while well-behaved clients work.

    Members must not crash, must send a well-formed response or close the connection, must keep their memory
    bounded, must lose no data, and must keep serving. Each stream is determined by the seed and its number:
    --first N --streams 1 resends stream N.
    """
    if peers and len(peers) != len(clients):
        raise click.UsageError("give one --peer-endpoint for each --client-endpoint, or none")
    if auth and clients:
        raise click.UsageError("--auth starts its own members and cannot be combined with --client-endpoint")
    canaries = Canaries(f"{SystemRandom().getrandbits(96):024x}") if auth else None
    seed = SystemRandom().getrandbits(32) if seed is None else seed
    totals = FuzzTotals()
    try:
        with (
            _members(clients, peers, FLAGS if auth else ()) as members,
            ProgressBar("streams", streams) as bar,
        ):
            numbers = range(first, first + streams)
            report = _run(members, totals, seed=seed, numbers=numbers, jobs=jobs, bar=bar, canaries=canaries)
    except (TargetFailed, OSError, http.client.HTTPException, json.JSONDecodeError) as error:
        raise _NotRun(f"seed {seed}: {error}") from error
    if as_json:
        click.echo(json.dumps(report))
    else:
        _print(report)
    sys.exit(1 if totals.findings else 0)


def _run(
    members: _Members,
    totals: FuzzTotals,
    *,
    seed: int,
    numbers: range,
    jobs: int,
    bar: ProgressBar,
    canaries: Canaries | None,
) -> dict[str, Any]:
    """Run the fuzzer and return the report as plain values."""
    rss_before = members.rss_bytes()
    entries_before = members.committed_entries()
    began = time.monotonic()

    async def main() -> None:
        """Run the fuzzer. ``trio.run`` cannot pass it keyword arguments."""
        await fuzz(
            members.endpoints,
            seed=seed,
            numbers=numbers,
            jobs=jobs,
            totals=totals,
            progress=lambda sent: bar.update(sent, f"{sent}/{len(numbers)} streams"),
            exit_report=members.exit_report,
            canaries=canaries,
        )

    trio.run(main)
    seconds = time.monotonic() - began
    for line in members.error_lines(canaries):
        totals.add_finding(line)
    has_exited = bool(members.exit_report())
    rss_after = [] if has_exited else members.rss_bytes()
    entries = 0 if has_exited else members.committed_entries() - entries_before
    growth_max = GROWTH_BYTES + GROWTH_BYTES_PER_ENTRY * entries
    _check_memory_growth(rss_before, rss_after, growth_max, totals)
    return {
        "seed": seed,
        "auth": canaries is not None,
        "streams": totals.streams,
        "seconds": round(seconds, 1),
        "streams_per_second": round(totals.streams / seconds),
        "sent_mb": _mb(totals.sent_bytes),
        "received_mb": _mb(totals.received_bytes),
        "ends": dict(sorted(totals.ends.items())),
        "kinds": dict(sorted(totals.kinds.items())),
        "witness_writes": totals.witness_writes,
        "witness_reads": totals.witness_reads,
        "witness_slowest_seconds": round(totals.slowest_seconds, 3),
        "committed_entries": entries,
        "rss_mb_before": [_mb(size) for size in rss_before],
        "rss_mb_after": [_mb(size) for size in rss_after],
        "rss_mb_growth_allowed": _mb(growth_max),
        "findings": totals.findings,
    }


def _check_memory_growth(
    rss_before: list[int], rss_after: list[int], growth_max_bytes: int, totals: FuzzTotals
) -> None:
    """Record a finding for each member that has grown too much. ``rss_after`` is empty after an exit."""
    for number, (bytes_before, bytes_after) in enumerate(zip(rss_before, rss_after, strict=False)):
        growth = bytes_after - bytes_before
        if growth > growth_max_bytes:
            totals.add_finding(
                f"member {number} grew by {_mb(growth)} MB; the limit is {_mb(growth_max_bytes)} MB"
            )


def _mb(size: int) -> float:
    return round(size / (1 << 20), 1)


def _print(report: dict[str, Any]) -> None:
    """Print the report of ``_run`` for people."""
    kinds: Counter[str] = Counter()
    for kind, count in report["kinds"].items():
        # For example, "client/http2/flip" counts as "client/http2", and "peer/hello-cut" as "peer/hello".
        port_and_generator = "/".join(kind.split("/")[:2])
        kinds[port_and_generator.partition("-")[0]] += count
    click.echo(
        f"seed {report['seed']}: {report['streams']} streams in {report['seconds']} s"
        f" ({report['streams_per_second']} a second), {report['sent_mb']} MB sent\n"
        f"kinds: {', '.join(f'{kind} {count}' for kind, count in sorted(kinds.items()))}\n"
        f"ended by: {', '.join(f'{end} {count}' for end, count in report['ends'].items())}\n"
        f"well-behaved clients: {report['witness_writes']} writes and {report['witness_reads']} reads,"
        f" slowest pair {report['witness_slowest_seconds']} s\n"
        f"memory of the members in MB: {report['rss_mb_before']} before, {report['rss_mb_after']} after"
        f" {report['committed_entries']} committed entries"
    )
    for finding in report["findings"]:
        click.echo(f"FOUND {finding}")
    click.echo("no findings" if not report["findings"] else f"{len(report['findings'])} findings")
