"""``python -m tests.tools calls``: run each load on each system in turn, and print a Markdown table."""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import click

from tercet.jepsen_like.real.port_reservation import held_ports
from tercet.net.tls.authority import Authority

from .loads import LOADS
from tests.support.paths import ROOT
from tests.tools.bench.nodes import MEMBERS, Node
from tests.tools.programs import VENV, make

PACKAGES: Final = ROOT / VENV / "peers/site-packages"
PLAIN_PEERS: Final = ("NATS", "grpcio")
TLS_PEERS: Final = ("NATS, TLS", "grpcio, TLS")
PEERS: Final = (*PLAIN_PEERS, *TLS_PEERS)
HEADER: Final = (
    f"| System | {' | '.join(load.title for load in LOADS.values())} |\n|---|{'---:|' * len(LOADS)}"
)
#: grpcio runs this share of each load, because it takes much longer for most.
_GRPC_SHARES: Final = {"one": 0.3, "many": 0.1, "stream": 0.02}
_WARM_UP_CALLS: Final = 200


class Setup(NamedTuple):
    """How the caller and the callee use a cluster of three members."""

    interface: str
    is_embedded: bool
    has_secret: bool = False


SETUPS: Final = {
    "Embedded, Trio": Setup("Trio", is_embedded=True),
    "Connected, Trio": Setup("Trio", is_embedded=False),
    "Connected, asyncio": Setup("asyncio", is_embedded=False),
    "Connected, asyncio, secret": Setup("asyncio", is_embedded=False, has_secret=True),
    "Embedded, asyncio": Setup("asyncio", is_embedded=True),
    "Connected, blocking": Setup("blocking", is_embedded=False),
}


class _System(NamedTuple):
    caller: Node
    other_pids: list[int]


def _start_tercet(stack: ExitStack, setup: Setup) -> _System:
    """Start a caller at the first member, and a callee at the second."""
    module = f"{__package__}.tercet_node"
    directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="tercet-bench-"))
    secret = secrets.token_hex(32) if setup.has_secret else ""
    peers = {f"m{number}": f"127.0.0.1:{port}" for number, port in enumerate(held_ports(MEMBERS, stack))}
    ports = held_ports(MEMBERS, stack)
    roles = ("caller", "callee", "member") if setup.is_embedded else ("member",) * MEMBERS
    nodes = []
    for role, name, port in zip(roles, peers, ports, strict=True):
        interface = "Trio" if role == "member" else setup.interface
        nodes.append(Node(stack, module, role, interface, secret, name, directory, json.dumps(peers), port))
    nodes[-1].call("ready")
    if not setup.is_embedded:
        clients = zip(("caller", "callee"), ports, strict=False)
        nodes[:0] = [
            Node(stack, module, role, setup.interface, secret, f"127.0.0.1:{port}") for role, port in clients
        ]
    caller, *others = nodes
    return _System(caller, [node.pid for node in others])


def _write_certificates(stack: ExitStack) -> str:
    """Return a temporary directory with ``ca.crt``, ``server.crt`` and ``server.key``."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tercet-bench-")))
    authority = Authority.create("benchmark", time.time(), days=1)
    server = authority.sign("server", ["127.0.0.1"], time.time(), days=1)
    (directory / "ca.crt").write_bytes(authority.pair.certificate)
    (directory / "server.crt").write_bytes(server.certificate)
    (directory / "server.key").write_bytes(server.key)
    return str(directory)


def _start_peer(stack: ExitStack, name: str) -> _System:
    module = f"{__package__}.peer_node"
    [port] = held_ports(1, stack)
    system, _, _ = name.partition(",")
    certificates = _write_certificates(stack) if name in TLS_PEERS else ""
    pids = []
    if system == "NATS":
        command = ["nats-server", "--addr", "127.0.0.1", "--port", str(port)]
        if certificates:
            command += ["--tlscert", f"{certificates}/server.crt", "--tlskey", f"{certificates}/server.key"]
        server = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
        stack.callback(server.kill)
        pids.append(server.pid)
    callee = Node(stack, module, system, "callee", port, certificates)
    callee.call("ready")
    return _System(Node(stack, module, system, "caller", port, certificates), [callee.pid, *pids])


def measure(names: Sequence[str], rounds: int, scale: float = 1.0) -> dict[str, dict[str, float]]:
    """Return the median microseconds of each load by system. ``scale`` multiplies the counts."""
    samples = {name: defaultdict[str, list[float]](list) for name in names}
    with ExitStack() as stack:
        systems = {
            name: _start_peer(stack, name) if name in PEERS else _start_tercet(stack, SETUPS[name])
            for name in names
        }
        for system in systems.values():
            system.caller.call("sample", "one", _WARM_UP_CALLS, system.other_pids)
        for _ in range(rounds):
            for key, load in LOADS.items():
                for name, system in systems.items():
                    share = _GRPC_SHARES.get(key, 1) if name.startswith("grpcio") else 1
                    count = round(load.repeats * scale * share)
                    if seconds := system.caller.call("sample", key, count, system.other_pids):
                        samples[name][key].append(seconds * 1e6)
    return {name: {key: median(values) for key, values in loads.items()} for name, loads in samples.items()}


def table_rows(figures: Mapping[str, Mapping[str, float]]) -> Iterator[str]:
    """Yield a row for each system. A figure of Tercet is followed by the best peer's, divided by it.

    A setup with a secret is compared with the peers that use TLS, and any other with those that do not.
    """
    for name, own in figures.items():
        peers = TLS_PEERS if name in SETUPS and SETUPS[name].has_secret else PLAIN_PEERS
        cells = []
        for key in LOADS:
            best = min((figures[peer][key] for peer in peers if peer in figures), default=0.0)
            figure = "" if key not in own else f"{own[key]:,.{1 if own[key] < 100 else 0}f}"
            has_ratio = figure and best and name not in PEERS
            cells.append(f"{figure} ({best / own[key]:.2f})" if has_ratio else figure)
        yield f"| {' | '.join([name, *cells])} |"


@click.command()
@click.option("--system", "names", multiple=True, type=click.Choice([*SETUPS, *PEERS]), help="[default: all]")
@click.option("--rounds", default=5, show_default=True, type=click.IntRange(1), help="Samples of each load.")
def main(names: Sequence[str], rounds: int) -> None:
    """Measure calls between two processes, on Tercet, NATS and grpcio.

    A figure is the CPU time of all processes, with members and brokers, in microseconds for each call or
    item. That of a cancellation is the time until the callee's cleanup runs. Fails if a call returns a wrong
    result. Use an idle Linux host.
    """
    make(f"{VENV}/peers/.installed", "nats")
    os.environ["PYTHONPATH"] = f"{os.environ.get('PYTHONPATH', ROOT)}:{PACKAGES}"
    figures = measure(names or [*SETUPS, *PEERS], rounds)
    click.echo("\n".join([HEADER, *table_rows(figures)]))
