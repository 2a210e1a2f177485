"""Run the start of one simulated member, up to the point where it would take part in Raft.

Its peers are no members: they respond with what the test has set. So a start takes only milliseconds.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any, Final
from unittest.mock import patch

import msgspec
import trio

from tercet.core.command import Command, encode_command
from tercet.core.incarnation import Claim, Incarnation
from tercet.core.lifecycle import NodeReport
from tercet.core.members import MemberView, bootstrap_entries
from tercet.core.raft.types import Entry, EntryKind, HardState
from tercet.core.wal import Identity
from tercet.core.wire.peer import HelloReject, Inquiry, InquiryResponse
from tercet.net.config.member_config import CLUSTER_TOKEN, MemberConfig
from tercet.net.connections.dial import Dialer
from tercet.net.connections.listeners import Listeners
from tercet.net.membership.lifecycle import inquiries
from tercet.net.membership.peer_members import fetch_report
from tercet.net.membership.starting import LoadedMember, Starter
from tercet.net.peers.server import serve_before_start
from tercet.net.startup.recovery import BootstrapResult, recover
from tercet.net.tls.context import peer_client_tls
from tercet.net.world import Connection, World
from tercet.sim.world.world import SimWorld

CLUSTER: Final = 9
IDS: Final = {"a": 1, "b": 2, "c": 3}
URLS: Final = {name: f"http://{name}:2380" for name in IDS}
#: A further host, which responds as a peer does.
ELSEWHERE: Final = "http://elsewhere:2380"
INCARNATION: Final = Incarnation(id=7, index=4, created_at=1.0)
MEMBERS: Final = tuple(MemberView(IDS[name], name, (url,)) for name, url in URLS.items())
#: The settings of "a" with etcd's flags instead of ``peers``.
FLAGS: Final[dict[str, Any]] = {"peers": {}, "initial_cluster": {name: (url,) for name, url in URLS.items()}}
#: The settings of "a" with another address. It still listens on its own host.
MOVED: Final[dict[str, Any]] = {"peers": URLS | {"a": ELSEWHERE}, "initial_advertise_peer_urls": (ELSEWHERE,)}

#: A report, the reason of a rejection, or an async function that returns either for an inquiry.
Response = NodeReport | str | Callable[[Inquiry], Awaitable[NodeReport | str]]


def empty(name: str, **changes: Any) -> NodeReport:
    """Return the report of a node without data."""
    report = NodeReport(name, URLS, URLS[name], IDS[name], token=CLUSTER_TOKEN)
    return msgspec.structs.replace(report, **changes)


def running(name: str, **changes: Any) -> NodeReport:
    """Return the report of a member that has a leader, and the data that ``Bench.store`` writes."""
    state = {"cluster_id": CLUSTER, "claim": Claim(INCARNATION, is_committed=True), "members": MEMBERS}
    return empty(name, **{**state, "is_running": True, "has_leader": True, **changes})


async def silent(inquiry: Inquiry) -> str:
    await trio.sleep_forever()
    raise AssertionError


class Bench:
    """The host "a", on which the test runs, and its peers."""

    def __init__(self, sim: SimWorld, nursery: trio.Nursery) -> None:
        self.sim = sim
        self.world = sim.adopt("a")
        self.disk = self.world.disk
        self.config = MemberConfig(
            name="a", data_dir="/data", peers=URLS, initial_advertise_peer_urls=(URLS["a"],),
            listen_peer_urls=(URLS["a"],), listen_client_urls=("http://a:2379",), wal_segment_bytes=4096,
        )  # fmt: skip
        self.directory = self.config.directory(self.world)
        self.responses: dict[str, Response] = {}  # by host; the others reject each inquiry
        self.inquiries: list[Inquiry] = []  # that the peers have received
        self.listed: list[dict[str, Any]] = []  # their response to ``GET /members``
        self.outcome: Any = None  # of the latest start: a ``LoadedMember``, an error, or None while it waits
        self._nursery = nursery
        self._scope = trio.CancelScope()
        self._ended = trio.Event()
        self._ended.set()
        self._resources = ExitStack()
        for host in ("b", "c", "elsewhere"):
            sim.start(host, self._serve_peer)

    async def _serve_peer(self, world: World) -> None:
        async def respond(inquiry: Inquiry) -> InquiryResponse | HelloReject:
            self.inquiries.append(inquiry)
            response = self.responses.get(world.name, "it is down")
            report = await response(inquiry) if callable(response) else response
            if isinstance(report, str):
                return HelloReject(report)
            return InquiryResponse(msgspec.msgpack.encode(report))

        async def list_members(connection: Connection, prefix: bytes) -> None:
            body = msgspec.json.encode(self.listed)
            await connection.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))

        serve = partial(serve_before_start, world, respond, list_members, 60)
        await Listeners(world).peer_limiter.accept_loop(await world.net.listen(world.name, 2380), serve)

    def respond(self, *reports: NodeReport) -> None:
        """Let each of these nodes respond with its report, and the others reject all inquiries."""
        self.responses = {report.name: report for report in reports}

    async def store(
        self,
        members: tuple[MemberView, ...] = MEMBERS,
        incarnation: Incarnation = INCARNATION,
        later: tuple[tuple[EntryKind, bytes], ...] = (),
        uncommitted_count: int = 0,
    ) -> None:
        """Write the data of "a", whose log has the founding, the incarnation and the ``later`` entries."""
        founding = bootstrap_entries((member.id, member.name, member.peer_urls) for member in members)
        first = (EntryKind.NORMAL, encode_command(Command.INCARNATION, 0, 0, incarnation.encode()))
        numbered = enumerate((first, *later), len(founding) + 1)
        entries = tuple(Entry(1, index, data, kind) for index, (kind, data) in numbered)
        with ExitStack() as resources:
            start = BootstrapResult(Identity(CLUSTER, IDS["a"]), founding)
            recovered = await recover(self.world, self.config, start, resources)
            await recovered.storage.append(HardState(1, 0, entries[-1].index - uncommitted_count), entries)

    async def start(self, *, seconds: float = 3, has_seen_cluster: bool = False, **flags: Any) -> Any:
        """End the previous start, begin one with these fields of ``MemberConfig``, and ``wait``."""
        await self.stop()
        self.outcome = None
        self._scope = trio.CancelScope()
        self._ended = trio.Event()
        listeners = Listeners(self.world)
        self._resources.callback(listeners.close)
        config = replace(self.config, **flags)
        self._nursery.start_soon(
            self._run, Starter(self.world, config, listeners, has_seen_cluster=has_seen_cluster)
        )
        return await self.wait(seconds)

    async def _run(self, starter: Starter) -> None:
        with self._scope:
            try:
                self.outcome = await starter.start(self._resources)
            except Exception as error:
                self.outcome = error
        self._ended.set()

    async def wait(self, seconds: float = 3) -> Any:
        """Return the ``outcome``, once the start has ended or after this simulated time."""
        with self.world.clock.timeout(seconds):
            await self._ended.wait()
        return self.outcome

    async def load(self, **flags: Any) -> LoadedMember:
        """Like ``start``, but require that the member is loaded."""
        outcome = await self.start(**flags)
        assert isinstance(outcome, LoadedMember), (outcome, self.reason)
        return outcome

    async def stop(self) -> None:
        """Cancel a start that waits, and close the ports and the data."""
        self._scope.cancel()
        await self._ended.wait()
        self._resources.close()

    @property
    def dialer(self) -> Dialer:
        return Dialer(self.world, peer_client_tls(self.config.peer_tls))

    async def inquire(self, sender: int = 0, apply_as: str = "") -> Any:
        """Return the report of "a", or the reason of its rejection."""
        return await fetch_report(await self.dialer.dial(URLS["a"]), sender, apply_as)

    @property
    def reason(self) -> str:
        """The latest reason in the log."""
        lines = self.sim.host("a").lines
        return next((str(fields["reason"]) for *_, fields in reversed(lines) if "reason" in fields), "")

    def disable(self, safeguard: str) -> None:
        self.sim.environment["TERCET_DISABLE_SAFEGUARDS"] = safeguard


def on_bench(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Turn an async function into a test. It gets a new ``Bench``, and then pytest's parameters."""

    def run_test(**parameters: Any) -> None:
        sim = SimWorld(1, tuple(IDS), file_system="posix")

        async def main() -> None:
            async with trio.open_nursery() as nursery:
                bench = Bench(sim, nursery)
                with trio.fail_after(600):
                    await test(bench, **parameters)
                await bench.stop()

        with patch.object(inquiries, "QUIET_SECONDS", 0.5):
            sim.run(main)
        assert sim.failures == []

    _, *parameters = inspect.signature(test).parameters.values()
    run_test.__signature__ = inspect.Signature(parameters)
    return run_test
