"""A WebSocket client for ``chat.py``: ``python chat_client.py PORT ROOM USER [TEXT]``."""

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import trio
from wsproto import ConnectionType, WSConnection, events


class Socket:
    """A WebSocket for text. Its methods raise ``ConnectionError`` once it has ended."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.stream = stream
        self.protocol = WSConnection(ConnectionType.CLIENT)

    async def send(self, event: events.Event) -> None:
        try:
            await self.stream.send_all(self.protocol.send(event))
        except trio.BrokenResourceError as error:
            raise ConnectionError("the connection is broken") from error

    async def next_event(self) -> events.Event:
        while (event := next(self.protocol.events(), None)) is None:
            try:
                data = await self.stream.receive_some()
            except trio.BrokenResourceError as error:
                raise ConnectionError("the connection is broken") from error
            if not data:
                raise ConnectionError("the node has gone")
            self.protocol.receive_data(data)
        if isinstance(event, events.CloseConnection | events.RejectConnection):
            raise ConnectionError("the node has closed the connection")
        return event

    async def say(self, text: str) -> None:
        await self.send(events.TextMessage(text))

    async def read(self) -> str:
        """Return the next line."""
        line = ""
        while True:
            event = await self.next_event()
            if isinstance(event, events.Ping):
                await self.send(event.response())
            elif isinstance(event, events.TextMessage):
                line += event.data
                if event.message_finished:
                    return line


@asynccontextmanager
async def join(host: str, port: int, room: str, user: str) -> AsyncIterator[Socket]:
    """Stay in a room during the block. Raises ``OSError`` if the node does not accept the user."""
    async with await trio.open_tcp_stream(host, port) as stream:
        socket = Socket(stream)
        await socket.send(events.Request(host, f"/{room}/{user}"))
        await socket.next_event()
        yield socket


async def main(port: str, room: str, user: str, text: str | None = None) -> None:
    """Print the room's lines. With a text, say it, and leave once the room has sent it back."""
    async with join("127.0.0.1", int(port), room, user) as socket:

        async def print_until(ending: str | None) -> None:
            while True:
                line = await socket.read()
                print(line, flush=True)
                if ending is not None and line.endswith(ending):
                    return

        if text is None:
            await print_until(None)
        else:
            await print_until(f"* {user} has joined")  # the recent lines come first
            await socket.say(text)
            await print_until(f" {user}: {text}")


if __name__ == "__main__":
    try:
        trio.run(partial(main, *sys.argv[1:]))
    except OSError as error:
        sys.exit(str(error))
