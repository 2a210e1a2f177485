"""Published packages that promise atomic or persistent updates of files, under the default search."""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import concurrent_log_handler
import diskcache
import dulwich.file
import dulwich.refs
import litequeue
import pickledb
import portalocker
import pytest
import safer
import sqlitedict
import tinydb
from hypothesis import settings

import tercet
from tercet import SimulatedWorld

from .failures import finds
from .locks import run_in_threads

SHORT_SEARCH = settings(database=None, max_examples=150)

# -- one value that is replaced ---------------------------------------------------------------------


def save_with_safer(text: str) -> None:
    with safer.open("state", "w") as file:
        file.write(text)


def load_file() -> str | None:
    return Path("state").read_text() if Path("state").exists() else None


def save_with_pickledb(text: str) -> None:
    with pickledb.PickleDB("state") as database:
        database.set("key", text)


def save_with_sqlitedict(text: str) -> None:
    with sqlitedict.SqliteDict("state", outer_stack=False) as database:
        database["key"] = text
        database.commit()


def load_with_sqlitedict() -> Any:
    with sqlitedict.SqliteDict("state", outer_stack=False) as database:
        return database.get("key")


def save_with_diskcache(text: str) -> None:
    index = diskcache.Index("state")
    with index.cache:
        index["key"] = text


def load_with_diskcache() -> Any:
    index = diskcache.Index("state")
    with index.cache:
        return index.get("key")


def save_with_tinydb(text: str) -> None:
    with tinydb.TinyDB("state") as database:
        database.upsert(tinydb.table.Document({"text": text}, doc_id=1))


def load_with_tinydb() -> Any:
    with tinydb.TinyDB("state") as database:
        return (database.get(doc_id=1) or {}).get("text")


STORES: dict[str, tuple[Callable[[str], None], Callable[[], Any]]] = {
    "safer": (save_with_safer, load_file),
    "pickledb": (save_with_pickledb, lambda: pickledb.PickleDB("state").load().get("key")),
    "sqlitedict": (save_with_sqlitedict, load_with_sqlitedict),
    "diskcache": (save_with_diskcache, load_with_diskcache),
    "tinydb": (save_with_tinydb, load_with_tinydb),
}
# The values shrink, and the first is large enough for diskcache to store it in a file.
VALUES = [None, "a" * 40_000, "b" * 100]


async def store_keeps_value(world: SimulatedWorld, kind: str) -> None:
    """After a crash, the store has the last value that was saved, or the one that was being saved."""
    save, load = STORES[kind]
    saved = 0

    def program() -> None:
        nonlocal saved
        while True:
            is_intact = load() in VALUES[saved : saved + 2]
            assert is_intact, "the value is lost"
            if saved == len(VALUES) - 1:
                return
            save(str(VALUES[saved + 1]))
            saved += 1
            time.sleep(0.05)

    await world.host("app").run(program)


@pytest.mark.parametrize("kind", ["safer", "pickledb", "sqlitedict", "diskcache"])
@SHORT_SEARCH
@tercet.simulate(faults="kill")
async def test_store_keeps_its_value_in_a_kill(world: SimulatedWorld, kind: str) -> None:
    await store_keeps_value(world, kind)


@finds(json.JSONDecodeError, "Extra data", faults_max=1)
@SHORT_SEARCH
@tercet.simulate(faults="kill")
async def test_tinydb_cannot_read_its_file_after_a_kill_in_a_write(world: SimulatedWorld) -> None:
    await store_keeps_value(world, "tinydb")


@SHORT_SEARCH
@tercet.simulate()
async def test_portalocker_never_publishes_a_partial_file(world: SimulatedWorld) -> None:
    def program() -> None:
        for path in map(Path, "abc"):
            if not path.exists():
                with portalocker.open_atomic(path) as file:
                    file.write(b"x" * 10_000)
            assert path.read_bytes() == b"x" * 10_000
            time.sleep(0.05)

    await world.host("app").run(program)


# -- queues and logs --------------------------------------------------------------------------------


@SHORT_SEARCH
@tercet.simulate(faults="kill")
async def test_litequeue_keeps_messages_in_a_kill(world: SimulatedWorld) -> None:
    added: set[str] = set()
    processed: set[str] = set()

    def program() -> None:
        messages = litequeue.LiteQueue("queue.db")
        for message in list(messages.list_locked(0)):
            messages.retry(message.message_id)
        for text in sorted(set("abc") - added):
            messages.put(text)
            added.add(text)
        while message := messages.pop():
            time.sleep(0.05)
            processed.add(message.data)
            messages.done(message.message_id)
        messages.close()

    await world.host("app").run(program)
    assert processed == added


@SHORT_SEARCH
@tercet.simulate(faults="pause")
async def test_sqlitedict_keeps_the_writes_of_all_threads(world: SimulatedWorld) -> None:
    def program() -> None:
        with sqlitedict.SqliteDict("state", autocommit=True, outer_stack=False) as database:

            def work(name: str) -> None:
                for number in range(2):
                    database[name] = number
                    assert database[name] == number

            run_in_threads(lambda: work("a"), lambda: work("b"))
            assert dict(database) == {"a": 1, "b": 1}

    await world.host("app").run(program)


@SHORT_SEARCH
@tercet.simulate(faults="kill,kill-process,pause")
async def test_concurrent_log_handler_keeps_records(world: SimulatedWorld) -> None:
    """Two processes write to one rotating log. It has more backups than the records can fill."""
    written: set[str] = set()

    def program(name: str) -> None:
        handler = concurrent_log_handler.ConcurrentRotatingFileHandler("log", maxBytes=6, backupCount=20)
        for text in sorted({f"{name}{number}" for number in range(4)} - written):
            handler.handle(logging.makeLogRecord({"msg": text}))
            written.add(text)
            time.sleep(0.01)
        handler.close()

    def read_logs() -> set[str]:
        return {text for path in Path().glob("log*") for text in path.read_text().split()}

    host = world.host("app")
    for started in [host.start(program, name) for name in "ab"]:
        await started.wait()
    assert await host.run(read_logs) == written, "records are lost"


# -- Git references ---------------------------------------------------------------------------------

BRANCH = b"refs/heads/main"


@finds(AssertionError, "the branch is lost", faults_max=1)
@SHORT_SEARCH
@tercet.simulate(faults="kill")
async def test_dulwich_loses_a_branch_in_a_kill_in_pack_refs(world: SimulatedWorld) -> None:
    created = False

    def program() -> None:
        nonlocal created
        for stale in list(Path().rglob("*.lock")):  # Git also leaves this to the user
            stale.unlink()
        refs = dulwich.refs.DiskRefsContainer(".")
        if not created:
            refs[BRANCH] = b"1" * 40
            created = True
        assert BRANCH in refs, "the branch is lost"
        refs.pack_refs(all=True)

    await world.host("app").run(program)


async def branch_keeps_updates(world: SimulatedWorld, *, packs: bool) -> None:
    """Two processes use the branch as a counter, which they increment by compare-and-swap."""

    def increment() -> None:
        refs, done = dulwich.refs.DiskRefsContainer("."), 0
        began = time.monotonic()
        while done < 2:
            with suppress(dulwich.file.FileLocked, KeyError):
                old = refs[BRANCH]
                done += refs.set_if_equals(BRANCH, old, b"%040d" % (int(old) + 1))
                if packs:
                    refs.pack_refs(all=True)
            time.sleep(0.001 if time.monotonic() - began < 0.1 else 0.5)  # the other process may be stalled

    host = world.host("app")
    await host.run(lambda: dulwich.refs.DiskRefsContainer(".").add_if_new(BRANCH, b"%040d" % 1))
    for started in [host.start(increment) for _ in range(2)]:
        await started.wait()
    assert int(await host.run(lambda: dulwich.refs.DiskRefsContainer(".")[BRANCH])) == 5, "updates are lost"


@SHORT_SEARCH
@tercet.simulate(faults="pause")
async def test_dulwich_updates_a_branch_atomically(world: SimulatedWorld) -> None:
    await branch_keeps_updates(world, packs=False)


@finds(AssertionError, "updates are lost", faults_max=1)
@SHORT_SEARCH
@tercet.simulate(faults="pause")
async def test_dulwich_loses_an_update_during_pack_refs(world: SimulatedWorld) -> None:
    await branch_keeps_updates(world, packs=True)
