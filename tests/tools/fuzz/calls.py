"""Fuzz the routers and the endpoints of calls in this process, by changing the packets of real calls.

A session has one faulty link. If a process writes to it, only that link may end, and the calls of the other
processes must be unaffected. If a member writes to it, any link may end. In both cases, malformed input may
raise only ``ProtocolError``, new calls must succeed afterwards, and no state may remain.
"""

from __future__ import annotations

import random
from collections import Counter
from random import SystemRandom
from typing import Final

import click
import msgspec

from tercet.core.remote.callee import Task
from tercet.core.remote.caller import GIVE_UP_SECONDS, IDLE_SECONDS, Call
from tercet.core.remote.frames import Outcome
from tercet.core.remote.packets import HEADER_BYTES, TO_CALLEE, TO_CALLER, ProtocolError

from .call_packets import Knowledge, random_frame, random_packet
from .mutate import mutate_bytes, mutate_pieces
from .weights import choose_weighted
from tests.support.core.remote.network import TIMEOUT_SECONDS, Attempt, Network, Process, Socket
from tests.support.core.remote.packets import Packet, packets_in, raw_packet

#: The class of the calls whose packets are changed. Nothing checks their values.
_SERVICE: Final = "Fuzz"
_ROUNDS: Final = 40


class _TolerantProcess(Process):
    """Its methods of ``_SERVICE`` accept any arguments: they echo them, or stream them until cancelled."""

    def start_task(self, task: Task) -> None:
        if task.circuit.service != _SERVICE:
            super().start_task(task)
        elif task.signature == b"stream":
            task.circuit.begin_stream(task)
            task.circuit.put(task, b"item" + task.arguments)
        else:
            task.circuit.end(task, Outcome.RETURNED, task.arguments)

    def cancel_task(self, task: Task) -> None:
        if task.circuit.service != _SERVICE:
            super().cancel_task(task)
        else:
            task.circuit.end(task, Outcome.INTERRUPTED)


class _Session:
    """Two members. The first and the third process share one, and the third is a witness."""

    def __init__(self, seed: int, reached: Counter[str]) -> None:
        self._rng = random.Random(seed)
        self._reached = reached
        self._network = network = Network(members=2, processes=3, process_type=_TolerantProcess)
        self._faulty, self._victim, self._witness = network.processes
        for process in network.processes:
            network.users.grant_all(process.user, _SERVICE)
        self._is_member_faulty = self._rng.random() < 0.4
        [own] = self._faulty.sockets.values()
        from_members = [socket for socket in network.sockets() if socket.other.node in network.members]
        self._target = self._rng.choice(from_members) if self._is_member_faulty else own.other
        self._circuits = [0]
        self._calls: list[Call] = []

    def run(self) -> None:
        """Raise ``AssertionError``, or whatever the product has raised, for a finding."""
        network = self._network
        witnessed: Attempt | None = None
        if not self._is_member_faulty:
            witnessed = self._witness.call(self._victim, waits=True)
            self._circuits.append(witnessed.call.circuit.id)
            network.settle()
        for _ in range(_ROUNDS):
            self._round()
        if witnessed is not None:
            self._victim.finish(witnessed)
            assert self._witness.endpoint.link is not None
        self._recover()
        assert witnessed is None or witnessed.outcome is Outcome.RETURNED, "the witness's call has failed"

    def _round(self) -> None:
        """Perhaps start a call and tick, and then read each socket once."""
        rng = self._rng
        network = self._network
        if rng.random() < 0.4:
            caller, callee = rng.sample((self._faulty, self._victim), 2)
            circuit = caller.endpoint.caller(callee.endpoint.id, _SERVICE, network.now)
            arguments = bytes(rng.choice((0, 10, 10, 100_000)))
            signature = rng.choice((b"call", b"stream"))
            self._calls.append(circuit.start(1, signature, arguments, network.now + TIMEOUT_SECONDS))
            self._circuits.append(circuit.id)
            caller.flush()
        if rng.random() < 0.2:
            network.tick()
        for socket in network.sockets():
            if socket is self._target and rng.random() < 0.3:
                socket.unread[:] = self._changed(bytes(socket.unread))
            self._deliver(socket)

    def _deliver(self, socket: Socket) -> None:
        try:
            while socket.unread and self._network.deliver(
                socket, self._rng.choice((7, 50, 1 << 20, 1 << 20))
            ):
                continue
        except ProtocolError:
            assert socket is self._target or self._is_member_faulty, "a process has ended the link of another"
            self._reached[
                "router refused" if socket.node in self._network.members else "endpoint refused"
            ] += 1
            socket.node.close(socket.link)

    def _changed(self, data: bytes) -> bytes:
        rng = self._rng
        whole = packets_in(data)
        pieces = [packet.data for packet in whole]
        change = choose_weighted(rng, {"forge": 5, "frame": 5, "body": 2, "order": 2, "bytes": 1})
        if change == "forge" or not whole:
            endpoints = [process.endpoint.id for process in self._network.processes]
            known = Knowledge(self._circuits, endpoints, _SERVICE, self._faulty.user)
            pieces.insert(rng.randint(0, len(pieces)), random_packet(rng, known))
        elif change == "order":
            mutate_pieces(rng, pieces)
        elif change == "bytes":
            return mutate_bytes(rng, data)[1]
        else:
            index = rng.randrange(len(whole))
            pieces[index] = self._changed_packet(whole[index], adds_frame=change == "frame")
        return b"".join(pieces)

    def _changed_packet(self, packet: Packet, *, adds_frame: bool) -> bytes:
        body = packet.data[HEADER_BYTES:]
        if adds_frame and packet.kind in (TO_CALLEE, TO_CALLER):
            acknowledged, wants_acknowledgment, frames, *budgets = msgspec.msgpack.decode(body)
            frames.insert(self._rng.randint(0, len(frames)), random_frame(self._rng))
            body = msgspec.msgpack.encode([acknowledged, wants_acknowledgment, frames, *budgets])
        else:
            _, body = mutate_bytes(self._rng, body)
        return raw_packet(packet.kind, packet.circuit, body)

    def _recover(self) -> None:
        """Replace the links that may be affected, and check that calls work and that nothing remains."""
        network = self._network
        for socket in network.sockets():
            if socket is self._target or self._is_member_faulty:
                socket.node.close(socket.link)
        network.settle()
        if self._is_member_faulty:
            network.link(*network.members)
        for number, process in enumerate(network.processes):
            if process.endpoint.link is None:
                process.attach(network.members[number % 2])
        for caller in (self._faulty, self._witness):
            assert network.wait(caller.call(self._victim)) is Outcome.RETURNED
        for call in self._calls:
            call.circuit.cancel(call, network.now)
        network.run(GIVE_UP_SECONDS + IDLE_SECONDS)
        assert not any(member.router.paths for member in network.members)
        assert not any(process.endpoint.shared.open_tasks for process in network.processes)


def fuzz_calls(seeds: range) -> Counter[str]:
    """Run one session for each seed. Return how often a router and an endpoint have ended a link.

    Raises:
        AssertionError: A session has a finding. The message has its seed.
    """
    reached: Counter[str] = Counter()
    for seed in seeds:
        try:
            _Session(seed, reached).run()
        except Exception as error:
            raise AssertionError(f"the session with seed {seed} has failed") from error
    return reached


@click.command("fuzz-calls")
@click.option("--sessions", default=2000, show_default=True, type=click.IntRange(1), help="Sessions to run.")
@click.option("--seed", type=int, help="Seed of the first session. Default: a new one, which is printed.")
def fuzz_calls_command(sessions: int, seed: int | None) -> None:
    """Change the packets of calls between routers and endpoints, without a network."""
    seed = SystemRandom().getrandbits(32) if seed is None else seed
    click.echo(f"seed {seed}")
    reached = fuzz_calls(range(seed, seed + sessions))
    click.echo(f"{sessions} sessions, {reached.total()} links ended for malformed packets, no findings")
