"""Nodes on the hosts of a ``Network``, and a workstation with their tools and clients.

A ``secret`` is the value of ``TERCET_SECRET``. None leaves that variable unset.
"""

from __future__ import annotations

import json
import re
import secrets
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

from . import numbered_writer
from .namespaces import Host, Network, Outcome, Process, bridged_network
from .processes import CTL, CTL_TIMEOUT_ENV, wait_until
from .secret_search import find_leaks

CURRENT = Path(sys.executable)
SECRET, OTHER_SECRET = secrets.token_hex(32), secrets.token_hex(32)
#: Everything that a member can record, for the search for secrets.
RECORDING_FLAGS = ("--log-level=debug", "--audit-log=audit.log", "--trace=raft.trace")


def with_secret(secret: str | None, **variables: str) -> dict[str, str]:
    return variables if secret is None else {"TERCET_SECRET": secret, **variables}


@contextmanager
def searched_network(directory: Path) -> Iterator[Network]:
    """Yield a network. Afterward, assert that its hosts have kept or shown neither of the two secrets."""
    with bridged_network(directory) as network:
        yield network
    assert find_leaks(network, SECRET, OTHER_SECRET) == []


class Node:
    """A standalone member with ``--peers`` and the default ports. ``process`` is its latest start."""

    process: Process

    def __init__(self, host: Host, peers: Sequence[Host], *flags: str) -> None:
        self.host = host
        self.name = host.name
        self.endpoint = f"{host.address}:2379"
        self.data_dir = host.directory / "data"
        listed = ",".join(f"{peer.name}={peer.address}" for peer in peers)
        self._flags = (
            f"--name={self.name}",
            "--data-dir=data",
            f"--peers={listed}",
            *RECORDING_FLAGS,
            *flags,
        )

    def start(self, secret: str | None, *flags: str, build: Path = CURRENT) -> None:
        command = (build, "-P", "-m", "tercet", *self._flags, *flags)
        self.process = self.host.start(*command, variables=with_secret(secret))

    def request_founding(self) -> None:
        self.data_dir.mkdir(mode=0o700, exist_ok=True)
        (self.data_dir / "found").touch()

    def stop(self) -> None:
        assert self.process.stop() == 0, self.process.output[-3000:]

    def wait_ready(self) -> None:
        self.process.expect("ready to serve client requests")


def add_nodes(network: Network, *flags: str) -> list[Node]:
    """Return the nodes n1, n2 and n3, not yet started."""
    hosts = [network.add_host(name) for name in ("n1", "n2", "n3")]
    return [Node(host, hosts, *flags) for host in hosts]


def start_all(nodes: Sequence[Node], secret: str | None, *flags: str, build: Path = CURRENT) -> None:
    for node in nodes:
        node.start(secret, *flags, build=build)
    for node in nodes:
        node.wait_ready()


def found_cluster(nodes: Sequence[Node], secret: str | None, *flags: str, build: Path = CURRENT) -> None:
    """Start a new cluster. The name of the first node must sort first."""
    nodes[0].request_founding()
    start_all(nodes, secret, *flags, build=build)


class Workstation:
    """Runs tools on a host. They have ``ETCDCTL_ENDPOINTS``, by default with all nodes, and long timeouts."""

    def __init__(self, host: Host, endpoints: Sequence[str]) -> None:
        self.host = host
        self.endpoints = ",".join(endpoints)
        self.secret: str | None = SECRET

    def start(self, *command: object, **variables: str) -> Process:
        defaults = with_secret(self.secret, ETCDCTL_ENDPOINTS=self.endpoints, **CTL_TIMEOUT_ENV)
        return self.host.start(*command, variables=defaults | variables)

    def run(self, *command: object, **variables: str) -> str:
        """Return the output of a command that must succeed."""
        status, output = self.start(*command, **variables).wait()
        assert status == 0, f"{command}: status {status}: {output}"
        return output

    def ctl(self, *arguments: object, **variables: str) -> str:
        return self.run(*CTL, *arguments, **variables)

    def retry(self, *command: object, **variables: str) -> str:
        """Repeat a command until it succeeds, because an election can fail it. Return its output."""
        outcomes: list[Outcome] = []

        def succeeds() -> bool:
            outcomes.append(self.start(*command, **variables).wait())
            return outcomes[-1].status == 0

        wait_until(lambda: f"{command} succeeds: {outcomes[-1]}", succeeds)
        return outcomes[-1].output

    def members(self) -> list[dict[str, Any]]:
        return list(json.loads(self.retry(*CTL, "member", "list", "-w", "json"))["members"])

    def status(self, node: Node) -> dict[str, Any]:
        output = self.retry(*CTL, "endpoint", "status", "-w", "json", ETCDCTL_ENDPOINTS=node.endpoint)
        return dict(json.loads(output)[0]["Status"])

    def leader(self, nodes: Sequence[Node]) -> Node:
        def leads(node: Node) -> bool:
            status = self.status(node)
            return bool(status.get("leader") == status["header"]["member_id"])

        leader: Node = wait_until("a leader", lambda: next(filter(leads, nodes), None))
        return leader

    def wait_for_voters(self, *names: str) -> None:
        """Wait until these are the only members, and all of them vote."""

        def are_voters() -> bool:
            listed = [(member.get("name", ""), member.get("isLearner", False)) for member in self.members()]
            return sorted(listed) == [(name, False) for name in sorted(names)]

        wait_until(f"the voters are {names}", are_voters)

    def expect_refusal(self, text: str, *command: object, secret: str | None, **variables: str) -> None:
        """Assert that a tool fails with ``text``. It has a short timeout, so a busy host may need retries."""
        short = {"ETCDCTL_DIAL_TIMEOUT": "1s", "ETCDCTL_COMMAND_TIMEOUT": "1s"}
        given = with_secret(secret, ETCDCTL_ENDPOINTS=self.endpoints, **short) | variables
        outputs = []

        def is_named() -> bool:
            status, output = self.host.start(*command, variables=given).wait()
            assert status != 0, f"{command} has succeeded: {output}"
            outputs.append(" ".join(output.split()))
            return text in outputs[-1]

        wait_until(lambda: f"{command} says {text!r}, and not {outputs[-1]!r}", is_named)


class Writers:
    """Client processes on the workstation that write new keys, and the record of what was acknowledged."""

    def __init__(self, workstation: Workstation) -> None:
        self._workstation = workstation
        self._processes: list[Process] = []

    def start(self, secret: str | None, build: Path = CURRENT) -> Process:
        arguments = (self._workstation.endpoints, f"written/{len(self._processes)}/")
        command = (build, "-P", numbered_writer.__file__, *arguments)
        self._processes.append(self._workstation.host.start(*command, variables=with_secret(secret)))
        return self._processes[-1]

    def restart(self, secret: str | None) -> None:
        """Replace the newest client. The two overlap, so that a pause is the cluster's and not a start's."""
        previous = self._processes[-1]
        self.start(secret)
        self.wait_for_writes()
        assert previous.stop() == 0, previous.output[-3000:]

    def wait_for_writes(self) -> None:
        """Wait until the newest client has had further writes acknowledged."""
        process = self._processes[-1]
        for _ in range(3):  # the first may have been in flight
            process.expect("acknowledged ", after=len(process.output))

    def finish(self, nodes: Sequence[Node]) -> None:
        """Stop the clients, assert that each node has every acknowledged write, and print the figures."""
        self.wait_for_writes()
        for process in self._processes:
            assert process.stop() == 0, process.output[-3000:]
        output = "".join(process.output for process in self._processes)
        times = {key: float(at) for key, at in re.findall(r"^acknowledged (\S+) (\S+)$", output, re.M)}
        for node in nodes:
            get = (*CTL, "get", "--prefix", "written/")
            lines = self._workstation.retry(*get, ETCDCTL_ENDPOINTS=node.endpoint).splitlines()
            stored = dict(zip(lines[::2], lines[1::2], strict=True))
            lost = [key for key in times if stored.get(key) != key]
            assert not lost, f"{node.name} lacks {len(lost)} of {len(times)} writes, such as {lost[0]}"
        pause = max(later - earlier for earlier, later in pairwise(sorted(times.values())))
        failures = len(re.findall(r"^failed ", output, re.M))
        print(f"{len(times)} acknowledged writes, {failures} failed; the longest pause was {pause:.2f} s")
