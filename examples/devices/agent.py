"""Run agents that connect to the nodes on this computer: ``python -m devices.agent COUNT``."""

import itertools
import random
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

import trio

from .link import SILENCE_SECONDS, Apply, Cancel, End, Hello, Link, More, Output, Run


@dataclass
class Device:
    """Stands for a machine in the field. It forgets its configuration when it restarts."""

    name: str
    labels: list[str]
    node: str = ""  # the host to which it has last connected
    generation: int = 0
    config: str = ""
    running: list[str] = field(default_factory=list)  # commands

    async def apply(self, generation: int, config: str) -> None:
        await trio.sleep(0.1)
        if generation > self.generation:  # a former connection may deliver an older one late
            self.generation = generation
            self.config = config

    async def run(self, command: str, write: Callable[[str], Awaitable[None]]) -> None:
        self.running.append(command)
        try:
            match command.split():
                case ["config"]:
                    await write(self.config)
                case ["count", steps] if steps.isdecimal():
                    for step in range(1, int(steps) + 1):
                        await write(str(step))
                        await trio.sleep(0.5)
                case _:
                    raise ValueError(f"unknown command {command!r}")
        finally:
            self.running.remove(command)


async def serve_node(device: Device, link: Link) -> None:
    """Run the requests of one connection, and cancel them when it ends."""
    requests: dict[int, tuple[trio.CancelScope, trio.Semaphore]] = {}

    async def handle(message: Run | Apply) -> None:
        scope, has_room = requests[message.request]

        async def write(text: str) -> None:
            await has_room.acquire()
            link.send(Output(message.request, text))

        try:
            with scope:
                if isinstance(message, Run):
                    await device.run(message.command, write)
                else:
                    await device.apply(message.generation, message.config)
                link.send(End(message.request))
        except ValueError as error:
            link.send(End(message.request, str(error)))
        del requests[message.request]

    link.send(Hello(device.name, device.labels, device.generation))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(link.keep_sending)
        while True:
            match message := await link.receive():
                case Run() | Apply():
                    requests[message.request] = (trio.CancelScope(), trio.Semaphore(1))
                    nursery.start_soon(handle, message)
                case Cancel(request) if request in requests:
                    requests[request][0].cancel()
                case More(request) if request in requests:
                    requests[request][1].release()


async def stay_connected(device: Device, nodes: Sequence[tuple[str, int]]) -> None:
    """Connect to the first node, and to the next one after each failure."""
    for host, port in itertools.cycle(nodes):
        try:
            with trio.fail_after(SILENCE_SECONDS):
                stream = await trio.open_tcp_stream(host, port)
            device.node = host
            async with stream:
                await serve_node(device, Link(stream))
        except* (OSError, trio.TooSlowError):
            await trio.sleep(random.uniform(0.2, 0.6))


async def main(count: int) -> None:
    nodes = [("127.0.0.1", port) for port in (9401, 9402, 9403)]
    async with trio.open_nursery() as nursery:
        for number in range(count):
            device = Device(f"a{number}", ["odd" if number % 2 else "even"])
            nursery.start_soon(stay_connected, device, random.sample(nodes, len(nodes)))


if __name__ == "__main__":
    trio.run(main, int(sys.argv[1]))
