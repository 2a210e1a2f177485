"""The connection between an agent and a node: one line of JSON for each message."""

from collections import deque
from math import inf

import msgspec
import trio

SILENCE_SECONDS = 3.0  # after this, the other end counts as dead
LINE_BYTES_MAX = 1 << 20


class Message(msgspec.Struct, tag=True):
    pass


class Hello(Message):
    """The first message of an agent."""

    name: str
    labels: list[str]
    generation: int  # of the configuration that it has; 0: none


class Ping(Message):
    pass


class Run(Message):
    """A request to run a command."""

    request: int
    command: str


class Apply(Message):
    """A request to apply a configuration."""

    request: int
    generation: int
    config: str


class Output(Message):
    """A line of a request's output. The agent sends the next one after ``More``."""

    request: int
    text: str


class More(Message):
    request: int


class Cancel(Message):
    request: int


class End(Message):
    request: int
    refusal: str = ""  # why the agent has not begun the request


DECODER = msgspec.json.Decoder(Hello | Ping | Run | Apply | Output | More | Cancel | End)


class Link:
    """One end of a connection. Its async methods raise ``ConnectionError`` if the other end is lost."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream
        # Each request has at most a few messages in here, because its output waits for ``More``.
        self._outbox, self._unsent = trio.open_memory_channel[Message](inf)
        self._lines: deque[bytes] = deque()
        self._partial_line = b""

    def send(self, message: Message) -> None:
        self._outbox.send_nowait(message)

    async def keep_sending(self) -> None:
        """Write the messages of ``send``, and a ping in each pause."""
        while True:
            message: Message = Ping()
            with trio.move_on_after(SILENCE_SECONDS / 3):
                message = await self._unsent.receive()
            try:
                await self._stream.send_all(msgspec.json.encode(message) + b"\n")
            except trio.BrokenResourceError as error:
                raise ConnectionError("the connection is broken") from error

    async def receive(self) -> Message:
        try:
            while not self._lines:
                with trio.fail_after(SILENCE_SECONDS):
                    data = await self._stream.receive_some()
                if not data or len(self._partial_line) > LINE_BYTES_MAX:
                    raise ConnectionError("the connection has ended")
                *lines, self._partial_line = (self._partial_line + data).split(b"\n")
                self._lines += lines
            message: Message = DECODER.decode(self._lines.popleft())
        except (trio.BrokenResourceError, trio.TooSlowError, msgspec.DecodeError) as error:
            raise ConnectionError("the connection is broken") from error
        return message
