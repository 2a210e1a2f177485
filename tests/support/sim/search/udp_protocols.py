"""Two small protocols on Trio and UDP: a primary with a monitor, and a counter on a quorum."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import trio

import tercet

REPLICAS = ("a", "b", "c")
_PORT = 7


def _socket() -> Any:
    return trio.socket.socket(type=trio.socket.SOCK_DGRAM)


async def _serve(answer: Callable[[bytes], bytes]) -> None:
    with _socket() as socket:
        await socket.bind(("0.0.0.0", _PORT))
        while True:
            request, sender = await socket.recvfrom(100)
            await socket.sendto(answer(request), sender)


async def _ask(host: str, request: bytes) -> bytes:
    """Return the reply, or nothing after a timeout."""
    with _socket() as socket, trio.move_on_after(0.1):
        await socket.sendto(request, (host, _PORT))
        return bytes(await socket.recv(100))
    return b""


async def _monitor() -> None:
    primary = b"a"
    heard_at = trio.current_time()

    def answer(name: bytes) -> bytes:
        nonlocal primary, heard_at
        if name == primary or trio.current_time() > heard_at + 1:
            primary = name
            heard_at = trio.current_time()
        return primary

    await _serve(answer)


async def _node(name: str, has_lease: bool) -> None:
    primary = b"nobody"
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_serve, lambda _: primary)
        while True:
            primary = await _ask("monitor", name.encode()) or (b"nobody" if has_lease else primary)
            await trio.sleep(0.4)


async def one_primary(world: tercet.SimulatedWorld, *, has_lease: bool, checks: int = 6) -> None:
    """Without a lease, a primary that has lost only its link to the monitor goes on serving."""

    async def client() -> None:
        disagreements = 0
        for _ in range(checks):
            await trio.sleep(0.6)
            are_both_primary = [await _ask(name, b"?") for name in "ab"] == [b"a", b"b"]
            disagreements = disagreements + 1 if are_both_primary else 0
            assert disagreements < 3, "two primaries"

    world.host("monitor", _monitor)
    for name in "ab":
        world.host(name, _node, name, has_lease)
    await world.host("client").run(client)


async def _replica() -> None:
    highest = 0

    def answer(request: bytes) -> bytes:
        nonlocal highest
        highest = max(highest, int(request))
        return b"%d" % highest

    await _serve(answer)


async def rising_counter(world: tercet.SimulatedWorld, mistake: str | None = None) -> None:
    """One client raises a number on a majority. The other one must never read less than it has seen.

    Args:
        mistake: "counts-duplicates", "trusts-first-reply", "no-write-back" or None.
    """
    known = 0

    async def quorum(number: int) -> int:
        replies: dict[object, int] = {}
        with _socket() as socket:
            while True:
                for name in REPLICAS:
                    await socket.sendto(b"%d" % number, (name, _PORT))
                with trio.move_on_after(0.05):
                    while len(replies) < 2:
                        reply, sender = await socket.recvfrom(100)
                        replies[len(replies) if mistake == "counts-duplicates" else sender] = int(reply)
                    return (
                        next(iter(replies.values()))
                        if mistake == "trusts-first-reply"
                        else max(replies.values())
                    )

    async def write() -> None:
        nonlocal known
        for number in (1, 2):
            await trio.sleep(0.25)
            with trio.move_on_after(0.2):
                await quorum(number)
                known = max(known, number)

    async def read() -> None:
        nonlocal known
        for _ in range(6):
            await trio.sleep(0.11)
            least = known
            with trio.move_on_after(0.2):
                number = await quorum(0)
                if number > known and mistake != "no-write-back":
                    await quorum(number)
                assert number >= least, "the counter has decreased"
                known = max(known, number)

    for name in REPLICAS:
        world.host(name, _replica)
    for program in [world.host("writer").start(write), world.host("reader").start(read)]:
        await program.wait()
