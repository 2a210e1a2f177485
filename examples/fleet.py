"""A control plane for agents, each of which keeps one connection to any node.

python fleet.py node N              # N is 1, 2 or 3
python fleet.py run LABEL COMMAND   # on all agents with that label
"""

import itertools
import logging
import signal
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Literal

import trio
from devices.link import Apply, Cancel, End, Hello, Link, More, Output, Run

import tercet

PEERS = {f"n{n}": f"127.0.0.1:740{n}" for n in (1, 2, 3)}
ENDPOINTS = [f"127.0.0.1:840{n}" for n in (1, 2, 3)]
logger = logging.getLogger("fleet")


@dataclass
class Agent:
    labels: list[str] = field(default_factory=list)
    node: str = ""  # to which it has last connected
    config: str = ""
    desired: int = 0  # the generation of ``config``
    actual: int = 0  # the generation that the agent has
    status: Literal["offline", "drifted", "converged"] = "offline"


class Fleet(tercet.StateMachine):
    agents: tercet.Table[str, Agent]
    online: tercet.Table[str, int] = tercet.presence("Session", on_change="refresh")
    drift: tercet.JobTable[str, int] = tercet.job_options(max_attempts=1000, max_backoff=2)

    @tercet.command
    def refresh(self, name: str) -> None:
        """Derive the status of an agent, and keep a job for it while it is online with an old config."""
        agent = self.agents.setdefault(name, Agent())
        if name not in self.online:
            agent.status = "offline"
        else:
            agent.status = "converged" if agent.actual >= agent.desired else "drifted"
        if agent.status == "drifted":
            self.drift.add_or_update(name, agent.desired)
        else:
            self.drift.discard(name)

    @tercet.command
    def attach(self, name: str, node: str, labels: list[str], generation: int) -> None:
        agent = self.agents.setdefault(name, Agent())
        agent.node = node
        agent.labels = labels
        self.record_generation(name, generation)

    @tercet.command
    def record_generation(self, name: str, generation: int) -> None:
        self.agents[name].actual = generation
        self.refresh(name)

    @tercet.command
    def configure(self, name: str, config: str) -> None:
        agent = self.agents.setdefault(name, Agent())
        agent.config = config
        agent.desired = max(agent.desired, agent.actual) + 1
        self.refresh(name)

    @tercet.query
    def agent(self, name: str) -> Agent:
        if name not in self.agents:
            raise tercet.Rejected(f"unknown agent {name!r}")
        return self.agents[name]

    @tercet.query
    def with_label(self, label: str) -> list[str]:
        return [name for name, agent in self.agents.items() if label in agent.labels]

    @tercet.query
    def summary(self) -> dict[str, int]:
        return dict(Counter(agent.status for agent in self.agents.values()))


class Session:
    """The connection of one agent. Any process can call it by the agent's name."""

    def __init__(self, db: tercet.Client, name: str, link: Link) -> None:
        self._db = db
        self._name = name
        self._link = link
        self._numbers = itertools.count()
        self._requests: dict[int, trio.MemorySendChannel[Output | End]] = {}

    @tercet.remote
    async def run(self, command: str) -> AsyncIterator[str]:
        with self._request(partial(Run, command=command)) as replies:
            while isinstance(reply := await replies.receive(), Output):
                yield reply.text
                self._link.send(More(reply.request))
        if reply.refusal:
            raise tercet.Rejected(reply.refusal)

    @tercet.remote
    async def reconcile(self, held: tercet.LockHandle) -> None:
        agent = await self._db.call(Fleet.agent, self._name)
        with self._request(partial(Apply, generation=agent.desired, config=agent.config)) as replies:
            reply = await replies.receive()
        if reply != End(reply.request):
            raise tercet.Rejected(f"{self._name} has not applied its config: {reply}")
        await self._db.call(Fleet.record_generation, self._name, agent.desired, held=held)

    @contextmanager
    def _request(
        self, create: Callable[[int], Run | Apply]
    ) -> Iterator[trio.abc.ReceiveChannel[Output | End]]:
        """Send a request to the agent, and cancel it there when the block ends."""
        number = next(self._numbers)
        self._requests[number], replies = trio.open_memory_channel[Output | End](inf)
        self._link.send(create(number))
        try:
            yield replies
        finally:
            del self._requests[number]
            self._link.send(Cancel(number))

    async def deliver_replies(self) -> None:
        while True:
            message = await self._link.receive()
            if isinstance(message, Output | End) and message.request in self._requests:
                self._requests[message.request].send_nowait(message)


async def serve_agent(db: tercet.Client, node: str, stream: trio.SocketStream) -> None:
    """Serve a session for as long as its connection lasts. After any failure, the agent connects again."""
    link = Link(stream)
    try:
        hello = await link.receive()
        if not isinstance(hello, Hello):
            return
        session = Session(db, hello.name, link)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(link.keep_sending)  # first, or a busy cluster would make all agents reconnect
            async with db.serve(session, hello.name) as held:
                await db.call(Fleet.attach, hello.name, node, hello.labels, hello.generation, held=held)
                await session.deliver_replies()
    except* (ConnectionError, tercet.TercetError, ValueError) as errors:  # ``ValueError``: an invalid name
        logger.info("a session has ended: %r", errors.exceptions[0])


async def reconcile(db: tercet.Client, name: str, generation: int, held: tercet.Attempt) -> None:
    await db.at(name).call(Session.reconcile)


async def serve_agents(db: tercet.Client, node: str, host: str, port: int) -> None:
    """Accept agents, and deliver configs to those of any node."""
    async with db.work(Fleet.drift, reconcile, db, slots=100, timeout=30):
        await trio.serve_tcp(partial(serve_agent, db, node), port, host=host)


async def run_node(name: str, peers: dict[str, str], client_address: str, host: str, port: int) -> None:
    """Run a node with its own member until SIGTERM."""
    member = tercet.member(name, peers=peers, machines=[Fleet], listen_client_urls=f"http://{client_address}")
    async with member as db, trio.open_nursery() as nursery:
        nursery.start_soon(serve_agents, db, name, host, port)
        with trio.open_signal_receiver(signal.SIGTERM) as signals:
            await anext(signals)
        nursery.cancel_scope.cancel()


async def run_everywhere(db: tercet.Client, label: str, command: str, report: Callable[[str], None]) -> None:
    """Run a command on all agents with a label, and report their lines. A cancellation reaches each agent."""

    async def follow(name: str) -> None:
        try:
            async with db.at(name).stream(Session.run, command) as lines:
                async for line in lines:
                    report(f"{name}: {line}")
        except tercet.TercetError as error:
            report(f"{name} failed: {type(error).__name__}: {error}")

    names = await db.call(Fleet.with_label, label)
    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(follow, name)


async def main(arguments: list[str]) -> None:
    match arguments:
        case ["node", "1" | "2" | "3" as n]:
            await run_node(f"n{n}", PEERS, ENDPOINTS[int(n) - 1], "127.0.0.1", 9400 + int(n))
        case ["run", label, command]:
            async with tercet.connect(*ENDPOINTS) as db:
                await run_everywhere(db, label, command, print)
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    trio.run(main, sys.argv[1:])
