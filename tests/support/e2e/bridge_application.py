"""A program with a synchronous and an asyncio client, which ``test_bridge_protocol`` controls.

It reads one call of an ``Application`` method per line, and prints the outcome. At the end of its input it
exits without closing anything.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import tercet

TTL = 600  # seconds; a leaked lock does not expire during a test


def with_signal(point: int, handler: Callable[[], object], function: Callable[[], object]) -> bool:
    """Call ``function``, and run ``handler`` at the ``point``-th place where Python checks for signals.

    These places are the start of a Python function and the return from a C function. Return whether the
    function had so many.
    """
    left = point

    def profile(frame: Any, event: str, argument: object) -> None:
        nonlocal left
        if event in ("call", "c_return") and left >= 0:
            left -= 1
            if left < 0:
                handler()

    gc.disable()  # Python would discard an exception in an unrelated finalizer
    try:
        sys.setprofile(profile)
        function()
    finally:
        sys.setprofile(None)
        gc.enable()
    return left < 0


def interrupt() -> None:
    raise KeyboardInterrupt


class Application:
    def __init__(self, endpoints: str, timeout: float, prefix: str) -> None:
        self.prefix = prefix
        self.db: Any = tercet.connect_sync(endpoints, timeout=timeout)
        self.loop = asyncio.new_event_loop()
        self.connection = tercet.connect(endpoints, timeout=timeout)
        self.async_db: Any = self.loop.run_until_complete(self.connection.__aenter__())
        self.watches: dict[str, Any] = {}
        self.received: list[str] = []
        self.holders: dict[str, Iterator[None]] = {}

    # Operations, which exist for both clients.

    def blocking(self, operation: str, argument: str) -> None:
        db, key = self.db, self.prefix + "key"
        match operation:
            case "get":
                assert (db.get(key) or "") == argument
            case "transaction":
                assert db.transaction(lambda txn: txn.get(key) or "") == argument
            case "lock":
                with db.lock(self.prefix + "locks/brief", ttl=TTL):
                    assert (db.get(key) or "") == argument
            case "next":
                if "sync" not in self.watches:
                    self.watches["sync"] = db.watch(key, since=1)
                for event in self.watches["sync"]:
                    self.received += [event.value]  # no call, after which a handler could run
                    break

    async def awaiting(self, operation: str, argument: str) -> None:
        db, key = self.async_db, self.prefix + "key"

        async def read(txn: Any) -> str:
            return await txn.get(key) or ""

        match operation:
            case "get":
                assert await read(db) == argument
            case "transaction":
                assert await db.transaction(read) == argument
            case "lock":
                async with db.lock(self.prefix + "locks/brief", ttl=TTL):
                    assert await read(db) == argument
            case "next":
                if "asyncio" not in self.watches:
                    self.watches["asyncio"] = db.watch(key, since=1)
                self.received.append((await anext(self.watches["asyncio"])).value)

    # Commands.

    def signal(self, operation: str, argument: str, point: int, handler: str) -> bool:
        """Run an operation of the synchronous client, with a signal at ``point``."""

        def join_worker() -> None:
            with ThreadPoolExecutor() as pool:
                pool.submit(self.blocking, "get", argument).result()

        handlers: dict[str, Callable[[], object]] = {
            "raise": interrupt,
            "call": lambda: self.blocking("transaction", argument),
            "join": join_worker,
            "close": self.db.close,
            "fork": lambda: self.fork(argument, finalize=False),
        }
        with suppress(KeyboardInterrupt):
            return with_signal(point, handlers[handler], lambda: self.blocking(operation, argument))
        return True

    def cancel(self, operation: str, argument: str, delays: list[float], loop: str) -> None:
        """Run an operation of the asyncio client, and cancel it after each of ``delays`` seconds."""

        async def main() -> None:
            task = asyncio.create_task(self.awaiting(operation, argument))
            for delay in delays:
                await asyncio.wait([task], timeout=delay)
                task.cancel()
            with suppress(asyncio.CancelledError):
                await task

        if loop == "own":
            self.loop.run_until_complete(main())
        else:
            with ThreadPoolExecutor() as pool:
                pool.submit(asyncio.run, main()).result()

    def hold(self, name: str) -> None:
        """Suspend a generator that holds a lock."""

        def generate() -> Iterator[None]:
            with self.db.lock(f"{self.prefix}locks/{name}", ttl=TTL):
                yield

        next(holder := generate())
        self.holders[name] = holder

    def drop(self, name: str, where: str) -> None:
        """Finalize a generator, as the garbage collector can in any thread."""

        async def on_asyncio() -> None:
            del self.holders[name]

        if where == "asyncio":
            self.loop.run_until_complete(on_asyncio())
        elif where == "background":
            dropped = threading.Event()
            self.db._connector.session().on_trio(lambda: (self.holders.__delitem__(name), dropped.set()))
            dropped.wait()
        else:
            del self.holders[name]

    def fork(self, argument: str, finalize: bool) -> None:
        """Use both clients in a child process."""
        child = os.fork()
        if child:
            assert os.waitpid(child, 0)[1] == 0
            return
        status = 1
        try:
            with suppress(RuntimeError):
                asyncio.run(self.awaiting("get", argument))
                os._exit(2)
            self.holders.clear()
            try:
                self.blocking("lock" if finalize else "get", argument)
            except RuntimeError as error:
                assert "the client is closed" in str(error)
            status = 0
        finally:
            if status or not finalize:
                os._exit(status)
        sys.exit()

    def close(self, client: str) -> None:
        if client == "sync":
            self.db.close()
        else:
            self.loop.run_until_complete(self.connection.__aexit__(None, None, None))

    def __del__(self) -> None:
        with suppress(RuntimeError):
            self.db.get("at exit")
        self.db.close()


if __name__ == "__main__":
    application = Application(sys.argv[1], float(sys.argv[2]), sys.argv[3])
    while line := sys.stdin.readline():
        method, *arguments = json.loads(line)
        try:
            outcome = getattr(application, method)(*arguments)
        except Exception as error:
            outcome = "closed" if "the client is closed" in str(error) else repr(error)
        print(json.dumps([outcome, application.received]), flush=True)
        application.received = []
