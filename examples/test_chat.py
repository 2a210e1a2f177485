"""The chat on three nodes, in the simulator."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import trio
from chat import serve
from chat_client import Socket, join

import tercet

NODES = ["n1", "n2", "n3"]


@asynccontextmanager
async def enter(node: str, user: str) -> AsyncIterator[tuple[Socket, str]]:
    """Join the lobby as soon as it runs. Yield the socket, and the node that has the room."""
    async with AsyncExitStack() as stack:
        while True:
            with suppress(OSError):
                socket = await stack.enter_async_context(join(node, 80, "lobby", user))
                greeting = await socket.read()
                break
            await trio.sleep(0.5)
        yield socket, greeting.split()[-1]


async def read_until(socket: Socket, ending: str) -> str:
    with trio.fail_after(10):
        while not (line := await socket.read()).endswith(ending):
            pass
    return line


def start_nodes(world: tercet.SimulatedWorld) -> None:
    for name in NODES:
        world.host(name, serve, name, {node: node for node in NODES}, "0.0.0.0", 80)


async def owner_and_others() -> list[str]:
    """Return the names of the nodes, starting with the one that has the lobby."""
    await trio.sleep(15)  # until the rooms have stopped moving
    async with enter("n1", "scout") as (_, owner):
        return [owner, *(node for node in NODES if node != owner)]


@tercet.simulate(faults="none", seeds=0)
async def test_user_leaves_when_the_connection_closes_or_its_node_dies(world: tercet.SimulatedWorld) -> None:
    start_nodes(world)
    _, first, second = await owner_and_others()
    async with enter(first, "ann") as (ann, _):
        async with enter(second, "bob") as (bob, _):
            await bob.say("hello")
            assert await read_until(ann, "hello") == await read_until(bob, "hello") == "1 bob: hello"
        await read_until(ann, "* bob has left")

        async with enter(second, "eve"):
            await read_until(ann, "* eve has joined")
            world.pause(second)  # its connections stay open
            await read_until(ann, "* eve has left")


@tercet.simulate(faults="none", seeds=0)
async def test_former_room_overwrites_no_line(world: tercet.SimulatedWorld) -> None:
    start_nodes(world)
    owner, other, _ = await owner_and_others()
    async with tercet.connect(f"{other}:2379") as db:
        # A leader's late write would be discarded with its term, so the room must run on a follower.
        await db.transfer_leadership(next(member.id for member in await db.members() if member.name == other))
        await trio.sleep(1)
        async with enter(owner, "ann") as (ann, _):
            with world.inflict("slow-sender", owner, amount=9000):
                await ann.say("late")  # this write arrives after the room has moved
                await trio.sleep(7)
                async with enter(other, "bob") as (bob, successor):
                    assert successor != owner
                    await bob.say("hello")
                    line = await read_until(bob, "hello")
                await trio.sleep(5)
        assert [row.value for row in await db.range(prefix="chat/lobby/")] == [line], "an overwritten line"


@tercet.simulate(seeds=1)
async def test_each_line_that_a_user_has_read_is_stored(world: tercet.SimulatedWorld) -> None:
    read: set[str] = set()

    async def talk(node: str) -> None:
        """Say two lines, and connect again after each failure."""
        for text in (f"hello from {node}", f"goodbye from {node}"):
            while not any(line.endswith(text) for line in read):
                with suppress(OSError), trio.move_on_after(20):
                    async with enter(node, "user") as (socket, _):
                        await socket.say(text)
                        while not (line := await socket.read()).endswith(text):
                            pass
                        read.add(line)
            await trio.sleep(3)

    start_nodes(world)
    async with trio.open_nursery() as nursery:
        for node in NODES:
            nursery.start_soon(talk, node)
    await world.wait_until_healed()
    async with tercet.connect("n1:2379,n2:2379,n3:2379", timeout=600) as db:
        assert read <= {row.value for row in await db.range(prefix="chat/lobby/")}, "an overwritten line"
