"""A chat with WebSockets on three nodes, each with an embedded member: ``python chat.py n1 8401``."""

import asyncio
import sys
from collections import deque
from collections.abc import AsyncIterator
from contextlib import suppress

import uvicorn
from fastapi import FastAPI, WebSocket, WebSocketDisconnect

import tercet

PEERS = {f"n{n}": f"127.0.0.1:740{n}" for n in (1, 2, 3)}
ROOMS = ["lobby", "help"]
RECENT_LINES = 20  # a new listener gets these first
BACKLOG_LINES = 1000  # a listener that is further behind is disconnected


class Room:
    """The listeners of one room. It runs on one node, and gives each stored line a number."""

    def __init__(self, db: tercet.Client, node: str, name: str) -> None:
        self.db = db
        self.greeting = f"* {name} runs on {node}"
        self.prefix = f"chat/{name}/"
        self.number = 0
        self.recent: deque[str] = deque(maxlen=RECENT_LINES)
        self.listeners: list[asyncio.Queue[str]] = []
        self.lock = asyncio.Lock()

    async def load(self) -> None:
        """Continue after the lines of earlier instances."""
        async for page in self.db.pages(prefix=self.prefix):
            for row in page:
                self.number = int(row.key.removeprefix(self.prefix))
                self.recent.append(row.value)

    @tercet.remote
    async def say(self, held: tercet.LockHandle, user: str, text: str) -> None:
        async with self.lock:  # calls run concurrently
            self.number += 1  # first, because a write that is cancelled may still be applied
            line = f"{self.number} {user}: {text}"
            await self.db.put(f"{self.prefix}{self.number:012}", line, held=held)
            self.recent.append(line)
            self.broadcast(line)

    @tercet.remote
    async def listen(self, user: str) -> AsyncIterator[str]:
        queue: asyncio.Queue[str] = asyncio.Queue(BACKLOG_LINES)
        for line in (self.greeting, *self.recent):
            queue.put_nowait(line)
        self.listeners.append(queue)
        self.broadcast(f"* {user} has joined")
        try:
            while queue in self.listeners:
                yield await queue.get()
        finally:  # also runs if the listener's node has died
            with suppress(ValueError):
                self.listeners.remove(queue)
            self.broadcast(f"* {user} has left")

    def broadcast(self, line: str) -> None:
        for queue in list(self.listeners):
            if queue.full():  # a slow listener must not hold up the room
                self.listeners.remove(queue)
            else:
                queue.put_nowait(line)


async def run_room(db: tercet.Client, node: str, name: str, held: tercet.LockHandle) -> None:
    """Serve a room until ``spread`` moves it to another node."""
    room = Room(db, node, name)
    await room.load()
    async with db.serve(room, name, held=held):
        await asyncio.Event().wait()


async def relay(socket: WebSocket, room: tercet.Target, user: str) -> None:
    """Connect a WebSocket to a room, wherever that runs, until either side ends."""

    async def receive_lines(lines: tercet.Stream[str]) -> None:
        async for line in lines:
            await socket.send_text(line)
        raise WebSocketDisconnect  # the room has dropped this listener

    async with room.stream(Room.listen, user) as lines, asyncio.TaskGroup() as tasks:
        tasks.create_task(receive_lines(lines))
        while True:
            await room.call(Room.say, user, await socket.receive_text())


def create_app(name: str, peers: dict[str, str]) -> FastAPI:
    """Create one node. A user can connect to any of them."""

    @tercet.lifespan
    async def lifespan(_: FastAPI) -> AsyncIterator[dict[str, object]]:
        async with tercet.member(name, peers=peers) as db, db.spread("rooms", ROOMS, run_room, db, name):
            yield {"db": db}

    app = FastAPI(lifespan=lifespan)

    @app.websocket("/{room}/{user}")
    async def chat(socket: WebSocket, room: str, user: str) -> None:
        if room not in ROOMS:  # a call would wait for an instance
            await socket.close()
            return
        await socket.accept()
        try:
            await relay(socket, socket.state.db.at(room), user)
        except* (WebSocketDisconnect, tercet.Unavailable, tercet.OutcomeUnknown):
            with suppress(WebSocketDisconnect, RuntimeError):  # the user may have closed it first
                await socket.close(1013)  # "try again later"

    return app


def serve(name: str, peers: dict[str, str], host: str, port: int) -> None:
    """Run a node until SIGTERM."""
    uvicorn.run(create_app(name, peers), host=host, port=port, ws_max_size=4096, log_level="warning")


if __name__ == "__main__":
    serve(sys.argv[1], PEERS, "127.0.0.1", int(sys.argv[2]))
