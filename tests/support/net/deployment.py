"""Simulated hosts whose programs call ``tercet.member(name, peers=...)``, and an operator's actions."""

from __future__ import annotations

import inspect
import json
import os
import shutil
from collections import ChainMap
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import trio

import tercet
from tercet.core.errors import Corruption
from tercet.core.members import MemberView
from tercet.core.wal.format import decode_header
from tercet.sim.cluster import SimMember

from tests.support.net.client.interruptions import save_snapshot


class Write(NamedTuple):
    key: str
    revision: int
    incarnation: int


@dataclass(eq=False)
class Node:
    """A name on a host. ``peers`` and ``flags`` apply from the next start of its program."""

    name: str
    host: str
    peers: dict[str, str] = field(default_factory=dict)
    flags: dict[str, Any] = field(default_factory=dict)
    program: Any = None
    member: SimMember | None = None  # the latest start on its present data
    db: tercet.Client | None = None  # while it is inside the block
    leaves: trio.Event = field(default_factory=trio.Event)
    has_exited: bool = False
    error: Exception | None = None  # of the block
    started_at: float = 0.0  # of its latest process
    was_voter: bool = False  # it has entered the block with its present data
    is_behind_nat: bool = False

    @property
    def url(self) -> str:
        return f"http://{self.host}:2380"

    @property
    def is_running(self) -> bool:
        """Whether it takes part in Raft."""
        return self.member is not None and self.member.is_running and self.member.replica is not None

    def lists(self, other: Node) -> bool:
        return self.peers.get(other.name) == other.host


class Directory(NamedTuple):
    """A data directory that was moved aside, with what its ``Node`` knew about it."""

    files: dict[str, bytes]
    member: SimMember | None
    was_voter: bool
    member_ids: set[int]


def _read_files() -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in sorted(Path("state").rglob("*")) if path.is_file()}


def _replace_files(files: dict[str, bytes]) -> None:
    shutil.rmtree("state", ignore_errors=True)
    for name, data in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(data)
    os.sync()


def _write_backup(snapshot: bytes) -> None:
    Path("backup.db").write_bytes(snapshot)
    os.sync()


def _stored_ids(files: dict[str, bytes]) -> set[int]:
    """Return the member ID in a node's identity file or WAL, if any. It may be a voter's before its start."""
    join = json.loads(files.get("state/member/identity", b"{}")).get("join")
    member_ids = {join["member_id"]} if join else set()
    for name, data in files.items():
        if name.endswith(".wal"):
            with suppress(Corruption):  # a crash has come before the header was durable
                member_ids.add(decode_header(name, data).identity.member_id)
    return member_ids


class Deployment:
    """The nodes of one application. Each writes a key when it enters its block, and then every 3 s.

    A *stray node* runs on the same network, but is not meant to be a member: a copy, or a node of another
    cluster. Its starts and writes are not recorded.
    """

    def __init__(self, world: tercet.SimulatedWorld, **flags: Any) -> None:
        self.world = world
        self.nodes: dict[str, Node] = {}
        self.strays: list[Node] = []
        self.domain = ""  # follows each host in ``peers``; see ``add_domain``
        self.has_client_ports = True  # False: ``peers`` has ports, as in the README
        self.writes: list[Write] = []  # the acknowledged ones
        self.lost_ids: set[int] = set()  # whose disks are gone
        self.starts: list[SimMember] = []
        #: Called with each of those starts.
        self.on_start: Callable[[SimMember], None] = lambda member: None
        self._flags = {"data_dir": "state", "heartbeat_interval": 200, **flags}
        self._by_host: dict[str, Node] = {}
        self._numbers = count()
        # The simulator's checkers expect one process for each member ID, so they must not see a copy.
        self._check_member = world._simulation.checkers._register
        callbacks = world._cluster.on_registered
        callbacks[callbacks.index(self._check_member)] = self._on_start

    def _on_start(self, member: SimMember) -> None:
        node = self._by_host.get(member.host.name)
        if node is not None:
            node.member = member
        if node not in self.strays:
            assert member.member_id not in self.lost_ids, "a node without data has got its old vote back"
            self._check_member(member)
            self.starts.append(member)
            self.on_start(member)

    def detach_checkers(self) -> None:
        """Finish the simulator's checks, so that the members may contradict their history from now on."""
        self.world._simulation.checkers.freeze()
        self.world._cluster.stop_observing()
        self._check_member = lambda member: None
        for host in self.world._sim.hosts.values():
            host.disk.on_namespace_change = None

    def addresses(self) -> dict[str, str]:
        return {name: node.host for name, node in self.nodes.items()}

    def add_domain(self, domain: str) -> None:
        """Give each host a second name, which the nodes list from their next start."""
        self.domain = domain
        hosts = self.world._sim.hosts
        aliases = {name + domain: host for name, host in hosts.items()}
        self.world._sim.network.names._hosts = ChainMap(hosts, aliases)

    def new_host(self, name: str) -> Node:
        """Return an empty node that lists all others, but that they do not list."""
        host = next(host for number in count(1) if (host := f"{name}{number}") not in self._by_host)
        self.world.host(host)
        node = self._by_host[host] = Node(name, host, {**self.addresses(), name: host})
        return node

    def add(self, names: str) -> list[Node]:
        """Add a node for each character, without starting it."""
        self.nodes |= {name: self.new_host(name) for name in names}
        for name in names:
            self.nodes[name].peers = self.addresses()
        return [self.nodes[name] for name in names]

    def put_behind_nat(self, *nodes: Node) -> None:
        """Drop the packets that each node sends to its own address."""
        for node in nodes:
            node.is_behind_nat = True
            host = self.world._sim.host(node.host)
            self.world._sim.network.link(host, host).cut += 1

    async def found(self, names: str) -> list[Node]:
        nodes = self.add(names)
        await self.start(*nodes)
        await self.converge()
        return nodes

    async def start(self, *nodes: Node, update: bool = False) -> None:
        """Start or restart nodes. With ``update``, they list all present addresses."""
        for node in nodes:
            await self.stop(node)
            if update:
                node.peers = self.addresses()
            node.leaves = trio.Event()
            node.has_exited = False
            node.error = None
            node.started_at = self.world.now
            node.program = self.world.host(node.host).start(self._serve, node)

    async def stop(self, *nodes: Node) -> None:
        for node in nodes:
            if node.program is not None:
                await node.program.stop(grace=0)
            node.program = None
            node.db = None

    async def wipe(self, *nodes: Node) -> None:
        await self.stop(*nodes)
        for node in nodes:
            await self.move_aside(node)

    async def move_aside(self, node: Node) -> Directory:
        """Stop a node, and take its data away."""
        await self.stop(node)
        host = self.world.host(node.host)
        files = await host.run(_read_files)
        await host.run(_replace_files, {})
        member_ids = _stored_ids(files)
        if node.member is not None:
            member_ids.add(node.member.member_id)
        if node not in self.strays:
            self.lost_ids |= member_ids
            for member_id in member_ids:
                self.world._cluster.removable.setdefault(member_id, self.world.now)
        directory = Directory(files, node.member, node.was_voter, member_ids)
        node.member = None
        node.was_voter = False
        node.error = None
        return directory

    async def put_back(self, node: Node, directory: Directory) -> None:
        """Stop a node, and replace its data."""
        await self.wipe(node)
        await self.world.host(node.host).run(_replace_files, directory.files)
        self.lost_ids -= directory.member_ids
        node.member = directory.member
        node.was_voter = directory.was_voter

    def connect(self, node: Node) -> Any:
        return tercet.connect(f"{node.host}:2379", timeout=30)

    async def back_up(self, node: Node) -> bytes:
        async with self.connect(node) as db:
            return await save_snapshot(db)

    async def restore(self, node: Node, snapshot: bytes, flags: str = "") -> None:
        """Stop a node, and replace its data with the command of the embedding guide."""
        await self.wipe(node)
        host = self.world.host(node.host)
        await host.run(_write_backup, snapshot)
        await host.run(
            f"tercetutl snapshot restore /data/backup.db --name {node.name} --data-dir /data/state "
            f"--initial-cluster {node.name}={node.url} --initial-advertise-peer-urls {node.url} {flags}"
        )

    async def recover(self, node: Node) -> str:
        """Stop a node, make it the only member, and return the output."""
        await self.stop(node)
        return await self.world.host(node.host).run("tercetutl recover /data/state")

    async def copy(self, node: Node) -> Node:
        """Stop a node, and return one with the same data on a new host."""
        await self.stop(node)
        copy = self.new_host(node.name)
        files = await self.world.host(node.host).run(_read_files)
        await self.world.host(copy.host).run(_replace_files, files)
        return copy

    async def move(self, node: Node) -> Node:
        moved = self.nodes[node.name] = await self.copy(node)
        moved.member = node.member
        moved.was_voter = node.was_voter
        return moved

    async def _serve(self, node: Node) -> None:
        node.started_at = self.world.now
        port = "" if self.has_client_ports else ":2380"
        peers = node.peers and {name: host + self.domain + port for name, host in node.peers.items()}
        try:
            async with tercet.member(node.name, peers=peers, **self._flags | node.flags) as node.db:
                db = node.db
                node.was_voter = True
                incarnation = self.incarnation_of(node)
                while not node.leaves.is_set():
                    key = f"{incarnation}/{next(self._numbers)}"
                    with suppress(tercet.Rejected, tercet.OutcomeUnknown):
                        if node in self.strays:
                            await db.put(f"stray/{key}", "")
                        else:
                            self.writes.append(Write(key, await db.put(key, ""), incarnation))
                    with trio.move_on_after(3):
                        await node.leaves.wait()
                self.world._cluster.allow_removal(node.host)
                db.leave()
        except tercet.TercetError as error:
            node.error = error
        finally:
            node.db = None
        node.has_exited = True

    def raft_node(self, node: Node) -> Any:
        return self.world._cluster.replicas[node.host]

    def incarnation_of(self, node: Node) -> int:
        return self.raft_node(node).incarnation.id

    def members(self, node: Node) -> tuple[MemberView, ...]:
        return self.raft_node(node).members()

    def is_serving(self, node: Node) -> bool:
        return node.db is not None and node.is_running and bool(self.raft_node(node).leader_id)

    def leader(self) -> Node:
        return next(node for node in self.nodes.values() if node.member and node.member.is_leader)

    def messages(self, node: Node, since: float = 0.0) -> str:
        """Return the reasons and hints in the warnings of a node's host, and the error of its block."""
        reasons = [
            fields[name]
            for at_ns, level, _, fields in self.world._sim.host(node.host).lines
            for name in ("reason", "hint")
            if level in ("warn", "error") and name in fields and at_ns >= since * 1e9
        ]
        return "\n".join(map(str, [*reasons, node.error or ""]))

    def has_converged(self) -> bool:
        """Return whether all nodes are in their blocks, and are exactly the voters at their addresses."""
        expected = sorted(
            (name, f"http://{host}{self.domain}:2380", False) for name, host in self.addresses().items()
        )
        return all(
            node.db is not None
            and self.raft_node(node).leader_id
            and sorted((one.name, *one.peer_urls, one.is_learner) for one in self.members(node)) == expected
            for node in self.nodes.values()
        )

    async def until(self, condition: Callable[[], object], seconds: float = 60) -> None:
        deadline = self.world.now + seconds
        while not condition():
            assert self.world.now < deadline, "no progress:\n" + "\n".join(
                f"{host}: {self.messages(node)[-500:]}" for host, node in self._by_host.items()
            )
            await trio.sleep(0.1)

    async def expect(self, node: Node, message: str, seconds: float = 10) -> None:
        await self.until(lambda: message in self.messages(node), seconds)

    async def next_write(self) -> None:
        acknowledged = len(self.writes)
        await self.until(lambda: len(self.writes) > acknowledged)

    async def converge_without_loss(self) -> None:
        """Like ``converge``, but require a further write, and the writes of all incarnations."""
        await self.converge()
        await self.next_write()
        expected = {write.key for write in self.writes}
        async with self.connect(self.leader()) as db:
            assert expected <= {item.key for item in await db.range(prefix="")}

    async def converge(self) -> None:
        """Wait for ``has_converged``, and check that there is one incarnation with all of its writes."""
        await self.until(self.has_converged)
        assert len({self.incarnation_of(node) for node in self.nodes.values()}) == 1
        await self.check_writes(next(iter(self.nodes.values())))

    async def check_writes(self, node: Node) -> None:
        """Check that a node has each acknowledged write of its incarnation, and none of an unrelated one."""
        incarnation = self.raft_node(node).incarnation
        expected = {(key, revision) for key, revision, owner in self.writes if owner == incarnation.id}
        async with self.connect(node) as db:
            stored = {(item.key, item.mod_revision) for item in await db.range(prefix="")}
        assert expected <= stored, "an acknowledged write is lost"
        writers = {key.partition("/")[0] for key, _ in stored}
        assert "stray" not in writers, "a stray node has written to the cluster"
        if not incarnation.origin:  # a restored incarnation does not name that of its snapshot
            assert set(map(int, writers)) <= {incarnation.id, *incarnation.ancestors}, (
                "two incarnations have mixed"
            )


def run(test: Callable[[Deployment], Awaitable[None]]) -> None:
    tercet.SimulatedWorld(1).run(lambda world: test(Deployment(world)))


def on_deployment(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Turn an async function into a test. It gets a new deployment, and then pytest's parameters."""

    def run_test(**parameters: Any) -> None:
        run(lambda site: test(site, **parameters))

    _, *parameters = inspect.signature(test).parameters.values()
    run_test.__signature__ = inspect.Signature(parameters)
    return run_test


def simulated(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Like ``on_deployment``, for a costly test."""
    return pytest.mark.costly(on_deployment(test))
