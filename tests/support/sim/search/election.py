"""A small leader election on Trio and UDP, in which each server votes once in a term."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import trio

import tercet

_PORT = 7
_HEARTBEAT_SECONDS = 0.15
_ELECTION_SECONDS = (0.3, 0.5)


class _Server:
    def __init__(self, name: str, names: str, saves_term: bool) -> None:
        self.name = name
        self.peers = [other for other in names if other != name]
        self.saves_term = saves_term
        self.role = "follower"
        self.term = int(Path("term").read_text()) if Path("term").exists() else 0
        self.votes: set[str] = set()
        self.socket: Any = trio.socket.socket(type=trio.socket.SOCK_DGRAM)
        self.deadline = 0.0

    async def run(self) -> None:
        tercet.expose(lambda: {"role": self.role, "term": self.term})
        await self.socket.bind(("0.0.0.0", _PORT))
        self.postpone()
        while True:
            with trio.move_on_at(self.deadline) as timeout:
                data = await self.socket.recv(100)
            if timeout.cancelled_caught:
                await self.on_timeout()
            else:
                kind, sender, term = data.decode().split()
                await self.on_message(kind, sender, int(term))

    def postpone(self) -> None:
        self.deadline = trio.current_time() + random.uniform(*_ELECTION_SECONDS)

    def enter_term(self, term: int, role: str) -> None:
        if self.saves_term and term != self.term:
            Path("term.new").write_text(str(term))
            Path("term.new").replace("term")
        self.term = term
        self.role = role
        self.postpone()

    async def send(self, kind: str, peers: list[str]) -> None:
        for peer in peers:
            await self.socket.sendto(f"{kind} {self.name} {self.term}".encode(), (peer, _PORT))

    async def on_timeout(self) -> None:
        if self.role == "leader":
            self.deadline = trio.current_time() + _HEARTBEAT_SECONDS
            await self.send("heartbeat", self.peers)
        else:
            self.enter_term(self.term + 1, "candidate")
            self.votes = set()
            await self.send("request", self.peers)

    async def on_message(self, kind: str, sender: str, term: int) -> None:
        if kind == "request" and term > self.term:
            self.enter_term(term, "follower")
            await self.send("grant", [sender])
        elif kind == "heartbeat" and term >= self.term:
            self.enter_term(term, "follower")
        elif kind == "grant" and term == self.term and self.role == "candidate":
            self.votes.add(sender)
            if 2 * len(self.votes) >= len(self.peers):
                self.role = "leader"
                await self.on_timeout()


async def _serve(name: str, names: str, saves_term: bool) -> None:
    await _Server(name, names, saves_term).run()


async def election(
    world: tercet.SimulatedWorld, *, names: str = "abc", saves_term: bool = True, terms_max: int = 1000
) -> None:
    """Check that no term has two leaders, and that at most ``terms_max`` terms have one."""
    leaders: dict[int, str] = {}

    @world.always
    def one_leader(states: dict[str, Any]) -> None:
        for name, state in states.items():
            if state.role == "leader":
                assert leaders.setdefault(state.term, name) == name, "two leaders in a term"
        assert len(leaders) <= terms_max, "too many leaders"

    for name in names:
        world.host(name, _serve, name, names, saves_term)
    await trio.sleep(2)
