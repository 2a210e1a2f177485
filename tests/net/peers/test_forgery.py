"""Tests that forged messages with valid checksums are rejected before they reach the core."""

from __future__ import annotations

import msgspec
import pytest

from tercet.core.auth.commands import wrap
from tercet.core.auth.values import Identity
from tercet.core.command import Command, encode_command
from tercet.core.raft.types import (
    AppendRequest,
    ConfChange,
    Entry,
    HeartbeatRequest,
    Message,
    ProposeRequest,
    SnapshotMeta,
    SnapshotRequest,
    encode_conf_change,
)
from tercet.core.wire.peer import (
    FORMAT_VERSION,
    MAGIC,
    Batch,
    FrameDecoder,
    Hello,
    HelloAck,
    Ping,
    Pong,
    encode,
)

from tests.support.net.peers.harness import CLUSTER, harness


def append(*entries: Entry, prev: int = 3) -> AppendRequest:
    return AppendRequest(
        sender=1, to=2, term=5, prev_log_index=prev, prev_log_term=1, entries=entries, leader_commit=0
    )


def propose(*entries: bytes) -> ProposeRequest:
    return ProposeRequest(sender=1, to=2, term=5, entries=entries)


PUT = encode_command(Command.PUT, 1, 1, b"")
UNKNOWN = bytes([200]) + PUT[1:]
FORGED = [
    propose(b""), propose(PUT[:-1]), propose(PUT, b"y"),
    propose(UNKNOWN), propose(encode_command(Command.AS_USER, 1, 1, wrap(Identity("u", 1), 200, b""))),
    ProposeRequest(
        sender=1, to=2, term=5, entries=(), conf_changes=(encode_conf_change(ConfChange(context=UNKNOWN)),)
    ),
    append(Entry(5, 5)), append(Entry(5, 4), Entry(5, 6)), append(Entry(5, 3), Entry(5, 4)),
    append(Entry(5, 4), Entry(5, 6), Entry(5, 5), Entry(5, 7)), append(Entry(5, 4), Entry(5, 4), Entry(5, 6)),
    append(Entry(5, 4), Entry(4, 5)), append(Entry(0, 4)), append(Entry(6, 4)),
    append(prev=-1), append(Entry(-1, 4)), HeartbeatRequest(sender=1, to=2, term=-2, leader_commit=0),
    HeartbeatRequest(sender=1, to=2, term=2, leader_commit=-1),
    SnapshotRequest(sender=1, to=2, term=5, meta=SnapshotMeta(9, 5, (1, 2))),  # sent without its data
    ProposeRequest(sender=1, to=2, term=5, entries=(), conf_changes=(b"no change",)),
    ProposeRequest(
        sender=1, to=2, term=5, entries=(), conf_changes=(encode_conf_change(ConfChange(context=b"short")),)
    ),
]  # fmt: skip


@pytest.mark.parametrize("message", FORGED, ids=[msgspec.json.encode(m).decode()[:60] for m in FORGED])
async def test_invalid_message_closes_the_connection(message: Message) -> None:
    async with harness() as one:
        connection = await one.dial()
        await connection.send_all(MAGIC + encode(Hello(FORMAT_VERSION, CLUSTER, 1, 2)))
        assert FrameDecoder().feed(await connection.receive(4096)) == [HelloAck(2)]
        await connection.send_all(encode(Batch((message,))))
        assert await connection.receive(4096) == b""
        assert one.received == []
        connection.close()


@pytest.mark.parametrize("message", [propose(PUT), append(), append(Entry(1, 4), Entry(5, 5, b"z"))])
async def test_valid_message_is_delivered(message: Message) -> None:
    async with harness() as one:
        connection = await one.dial()
        await connection.send_all(MAGIC + encode(Hello(FORMAT_VERSION, CLUSTER, 1, 2)))
        await connection.receive(4096)
        await connection.send_all(encode(Batch((message,))) + encode(Ping()))
        assert FrameDecoder().feed(await connection.receive(4096)) == [Pong()]
        assert one.received == [message]
        connection.close()


async def test_handshake_alone_does_not_displace_an_active_connection() -> None:
    async with harness() as one:
        both = []
        for _ in range(2):
            connection = await one.dial()
            await connection.send_all(MAGIC + encode(Hello(FORMAT_VERSION, CLUSTER, 1, 2)))
            assert FrameDecoder().feed(await connection.receive(4096)) == [HelloAck(2)]
            if not both:
                await connection.send_all(encode(Ping()))
                assert FrameDecoder().feed(await connection.receive(4096)) == [Pong()]
            both.append(connection)
        await both[1].send_all(b"\xff" * 99)
        assert await both[1].receive(4096) == b""
        await both[0].send_all(encode(Ping()))
        assert FrameDecoder().feed(await both[0].receive(4096)) == [Pong()]
        for connection in both:
            connection.close()
