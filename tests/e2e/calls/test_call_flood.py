"""A flood of calls saturates real members, and slows only its own callers. ``-s`` shows the figures."""

from __future__ import annotations

import re
import secrets
import signal
import ssl
import subprocess
import sys
import time
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import pytest

import tercet
from tercet.net.real.launch import TERCET, spawn
from tercet.net.server.relay import BUFFERED_BYTES_MAX

from tests.support.e2e.call_flood import Loop
from tests.support.e2e.echo import Echo
from tests.support.e2e.processes import TIMEOUT, Cluster, Member, environment, wait_until
from tests.support.paths import ROOT
from tests.support.plugins.tiers import nightly

PROGRAM = [
    sys.executable, "-c",
    f"import runpy, sys; sys.path.append({str(ROOT)!r}); "
    "runpy.run_module('tests.support.e2e.call_flood', run_name='__main__')",
]  # fmt: skip
#: An idle member, and the relay's buffers; see docs/reference/limits.md.
MEMORY_BYTES = (50 << 20) + BUFFERED_BYTES_MAX


class Client:
    """A process with a program of ``call_flood``."""

    def __init__(self, stack: ExitStack, log: Path, *arguments: str) -> None:
        self._log = log
        self.process: subprocess.Popen[bytes] = spawn([*PROGRAM, *arguments], log, environment())
        stack.callback(self.process.wait)
        stack.callback(self.process.kill)

    def progress(self) -> int:
        output = self._log.read_text()
        assert self.process.poll() is None, output
        return output.count("progress")


def relayed_processes(member: Member) -> int:
    url = f"{'http' if member.tls is None else 'https'}://{member.endpoint}/metrics"
    with urllib.request.urlopen(url, timeout=TIMEOUT, context=member.tls) as response:
        [count] = re.findall(rb"^tercet_relay_processes (\d+)", response.read(), re.MULTILINE)
    return int(count)


def anonymous_bytes(member: Member) -> int:
    assert member.process is not None and member.running(), member.log
    [kibibytes] = re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{member.process.pid}/status").read_text())
    return int(kibibytes) << 10


def embedded_cluster(directory: Path, library: str, secret: str | None) -> Cluster:
    tls = None
    if secret is not None:
        exported = directory / "exported"
        command = [*TERCET, "certs", "--from-secret", "--client", "root", "--out", str(exported)]
        subprocess.run(
            command, env=environment() | {"TERCET_SECRET": secret}, check=True, capture_output=True
        )
        tls = ssl.create_default_context(cafile=exported / "ca.crt")
        tls.load_cert_chain(exported / "root.crt", exported / "root.key")
    cluster = Cluster(directory, 3, peer_scheme="http" if tls is None else "https", tls=tls)
    for member in cluster.members:
        member.program = [*PROGRAM, library, secret or "-", "node"]
    return cluster


@pytest.mark.costly
@pytest.mark.parametrize(
    ("library", "has_secret", "has_busy_cores"),
    [("trio", False, False), nightly("trio", True, True), nightly("asyncio", True, True)],
)
def test_flood_causes_no_election_loses_no_lease_and_stays_within_the_memory(
    tmp_path: Path, library: str, has_secret: bool, has_busy_cores: bool
) -> None:
    """With ``has_busy_cores``, another process spins, and a further flood calls a slow method."""
    secret = secrets.token_hex(32) if has_secret else None
    settings = (library, secret or "-")
    cluster = embedded_cluster(tmp_path, library, secret)
    with cluster, ExitStack() as stack:
        leader = cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        term = leader.status()["raftTerm"]
        kinds = [("small", leader), ("small", follower), ("large", follower), ("streams", follower)]
        if has_busy_cores:
            kinds.insert(0, ("slow", follower))
            Client(stack, tmp_path / "spin.log", *settings, "spin")
        callee = Client(stack, tmp_path / "callee.log", *settings, "serve", leader.endpoint, "connected")
        keys = (leader.name, "connected")
        floods = [
            Client(stack, tmp_path / f"{number}.log", *settings, kind, member.endpoint, *keys)
            for number, (kind, member) in enumerate(kinds)
        ]
        bystander = stack.enter_context(tercet.connect_sync(follower.endpoint, timeout=20, secret=secret))
        for key in keys:
            bystander.at(key).call(Echo.echo, b"")
        memory = dict.fromkeys(cluster.members, 0)
        latencies = []

        def observe() -> None:
            for key in keys:
                began = time.monotonic()
                assert bystander.at(key).call(Echo.echo, b"bystander") == b"bystander"
                latencies.append(time.monotonic() - began)
            for member in memory:
                memory[member] = max(memory[member], anonymous_bytes(member))

        def observe_until_progress(clients: list[Client]) -> None:
            targets = {client: client.progress() + 2 for client in clients}

            def have_progressed() -> bool:
                observe()
                return all(client.progress() >= target for client, target in targets.items())

            wait_until("the floods make progress", have_progressed)

        observe_until_progress(floods)
        reader = floods[-1]
        processes = relayed_processes(follower)
        reader.process.send_signal(signal.SIGSTOP)
        wait_until(
            "the member drops the frozen reader",
            lambda: observe() or relayed_processes(follower) < processes,
        )
        reader.process.send_signal(signal.SIGCONT)
        observe_until_progress(floods)

        wait = bystander.at(leader.name).call(Loop.longest_wait)
        latencies.sort()
        print(
            f"MiB: {[size >> 20 for size in memory.values()]}; the leader's longest wait: {wait:.3f} CPU s; "
            f"bystander: median {latencies[len(latencies) // 2]:.3f} s, longest {latencies[-1]:.3f} s"
        )
        assert [member.status()["raftTerm"] for member in cluster.members] == [term] * 3
        assert callee.process.poll() is None
        assert max(memory.values()) < MEMORY_BYTES
        assert wait < 0.5  # half of the election timeout
