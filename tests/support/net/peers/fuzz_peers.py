"""Fuzz the peer port: every byte stream must end in a clean close, with bounded resource use.

``python tests/support/net/peers/fuzz_peers.py 100000`` runs 100,000 streams; the tests run a few thousand.
"""

from __future__ import annotations

import random
import sys

import trio

from tercet.core.raft.types import AppendRequest, Entry, HeartbeatRequest, Message
from tercet.core.wire.peer import (
    FORMAT_VERSION,
    FRAME_BYTES_MAX,
    MAGIC,
    Batch,
    Call,
    Frame,
    Hello,
    HelloReject,
    Ping,
    encode,
)
from tercet.net.connections.channel import Identity
from tercet.net.peers.server import PeerServer
from tercet.net.real.world import real_world
from tercet.net.world import Connection, ReceiveLoop, World

from tests.support.net.idle_replica import idle_replica

__all__ = ["admit_member_1", "fuzz"]

CLUSTER = 0xC1


def admit_member_1(sender: int, urls: tuple[str, ...]) -> HelloReject | None:
    """Admit only member 1."""
    return None if sender == 1 else HelloReject(f"member {sender:x} is not part of this cluster")


class Script(ReceiveLoop):
    """A fake connection that returns the given chunks, then EOF."""

    remote = "10.0.0.9:4711"

    def __init__(self, chunks: list[bytes]) -> None:
        self.chunks = chunks[::-1]
        self.sent = 0
        self.closed = False

    def try_send(self, data: bytes) -> int:
        self.sent += len(data)
        return len(data)

    async def send_all(self, data: bytes) -> None:
        self.sent += len(data)
        await trio.lowlevel.checkpoint()

    async def receive(self, max_bytes: int) -> bytes:
        await trio.lowlevel.checkpoint()
        if not self.chunks:
            return b""
        data = self.chunks.pop()
        if len(data) > max_bytes:
            self.chunks.append(data[max_bytes:])
        return data[:max_bytes]

    def close_sending(self) -> None:
        pass

    def close(self) -> None:
        self.closed = True


def valid_session(rng: random.Random) -> bytes:
    """Return a valid session from a member."""
    count = rng.randint(1, 4)
    entries = tuple(Entry(1, i, rng.randbytes(rng.randint(0, 40))) for i in range(1, count + 1))
    messages: list[Message] = [
        HeartbeatRequest(sender=1, to=2, term=1, leader_commit=0),
        AppendRequest(
            sender=1, to=2, term=1, prev_log_index=0, prev_log_term=0, entries=entries, leader_commit=1
        ),
    ]
    frames: list[Frame] = [Batch(tuple(messages)), Ping(), Call(1, "lease/renew", rng.randbytes(8))]
    hello = Hello(FORMAT_VERSION, CLUSTER, 1, 2)
    return MAGIC + encode(hello) + b"".join(encode(frame) for frame in rng.choices(frames, k=4))


def stream(rng: random.Random) -> list[bytes]:
    """Return a hostile stream, split into chunks."""
    kind = rng.randrange(5)
    if kind == 0:
        data = rng.randbytes(rng.randint(0, 200))
    elif kind == 1:
        data = MAGIC + rng.randbytes(rng.randint(0, 200))
    elif kind == 2:  # a length prefix without its payload
        length = rng.choice([FRAME_BYTES_MAX, FRAME_BYTES_MAX + 1, 2**32 - 1, 1024, 1025])
        data = valid_session(rng) + length.to_bytes(4, "big") + rng.randbytes(4)
    else:
        mutated = bytearray(valid_session(rng))
        for _ in range(rng.randint(1, 6)):
            spot = rng.randrange(len(mutated))
            change = rng.randrange(3)
            if change == 0:
                mutated[spot] = rng.randrange(256)
            elif change == 1:
                del mutated[spot : spot + rng.randint(1, 9)]
            else:
                mutated[spot:spot] = rng.randbytes(rng.randint(1, 9))
        data = bytes(mutated)
    cuts = sorted(rng.randrange(len(data) + 1) for _ in range(rng.randint(0, 3)))
    parts = [data[start:end] for start, end in zip([0, *cuts], [*cuts, len(data)], strict=True)]
    return [part for part in parts if part]


async def _echo(method: str, payload: bytes) -> bytes:
    return payload


async def _serve(world: World, seed: int, count: int) -> int:
    delivered: list[int] = [0]

    def deliver(messages: tuple[object, ...]) -> None:
        delivered[0] += len(messages)

    server = PeerServer(
        world,
        idle_replica(world, Identity(CLUSTER, 2)),
        admit=admit_member_1,
        deliver=deliver,
        call_handler=_echo,
    )
    rng = random.Random(seed)
    for number in range(count):
        script = Script(stream(rng))
        connection: Connection = script
        await server.serve(connection)
        assert script.closed, f"stream {number} of seed {seed} was left open"
        assert script.sent < 1 << 16, f"stream {number} of seed {seed} got an oversized response"
    return delivered[0]


def fuzz(seed: int, count: int) -> int:
    """Serve ``count`` fuzzed streams generated from ``seed`` and return the number of delivered messages.

    Any exception from the server propagates and is a failure.
    """
    world = real_world("fuzz", seed=seed, write_log=lambda line: None)
    return trio.run(_serve, world, seed, count)


if __name__ == "__main__":
    wanted = int(sys.argv[1]) if len(sys.argv) > 1 else 10_000
    print(f"{wanted} streams, {fuzz(1, wanted)} valid messages delivered")
