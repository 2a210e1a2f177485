"""The errors with which the public client reports a misuse, or a class that differs from the cluster's."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, make_dataclass
from types import SimpleNamespace
from typing import Any, Final, Literal

import pytest

import tercet
from tercet.core.errors import OutcomeUnknown
from tercet.core.rpc_errors import RpcError, Status
from tercet.net.client.client import rpc_client_of
from tercet.net.client.keys.txn_builder import Key
from tercet.net.client.recipes.barrier import PARTIES_MAX
from tercet.net.client.recipes.registry import Registration
from tercet.net.statemachine.classes.definition import definition_of

from tests.support.net.client.world import ClusterEnv, with_cluster


@dataclass
class Story:
    number: int


class Journal(tercet.StateMachine):
    events = (Story,)

    @tercet.command
    def post(self, number: int = 1, padding: str = "") -> int:
        self.emit(Story(number))
        return number

    @tercet.query
    def count(self) -> int:
        return 0


class OutdatedJournal(tercet.StateMachine, name="journal"):
    """Lacks the results that the cluster returns."""

    @tercet.command
    def post(self) -> Literal[2]:
        raise NotImplementedError

    @tercet.query
    def count(self) -> Literal[2]:
        raise NotImplementedError


_LEASE: Final = SimpleNamespace(id=1)
#: The expected error and a call that takes the client, by description.
_MISUSES: Final[dict[str, tuple[type[Exception], Callable[[Any], Any]]]] = {
    "both a TTL and a lease": (TypeError, lambda db: db.put("a", "", ttl=5, lease=_LEASE)),
    "a TTL of 0": (ValueError, lambda db: db.put("a", "", ttl=0)),
    "a deletion without a key": (TypeError, lambda db: db.delete()),
    "both a key and a prefix": (TypeError, lambda db: db.delete("a", prefix="a")),
    "a negative limit": (ValueError, lambda db: db.range(prefix="a", limit=-1)),
    "after= without a prefix": (TypeError, lambda db: db.range("a", after="a")),
    "empty pages": (ValueError, lambda db: db.pages(prefix="a", size=0)),
    "text as a version": (TypeError, lambda _: Key("a").version == "1"),
    "a condition as an operation": (TypeError, lambda db: db.txn(then=[Key("a").exists])),
    "a timeout of 0": (ValueError, lambda _: tercet.connect(timeout=0)),
    "a semaphore of size 0": (ValueError, lambda db: db.semaphore("a", 0)),
    "too many parties": (ValueError, lambda db: db.barrier("a", PARTIES_MAX + 1)),
    "a name without a method": (TypeError, lambda db: db.call("journal")),
    "mixed arguments by name": (TypeError, lambda db: db.call("journal.post", 1, padding="")),
    "a key that is no str": (TypeError, lambda db: db.call(Journal.post, idempotency_key=1)),
    "held without a handle": (TypeError, lambda db: db.call(Journal.post, held="lock")),
    "a number as an event class": (TypeError, lambda db: db.subscribe(Journal, 0)),
    "an event class as the machine": (TypeError, lambda db: db.subscribe(Story, Story)),
    "a negative position": (ValueError, lambda db: db.subscribe(Journal, Story, since=-1)),
    "an invalid name": (tercet.Rejected, lambda db: db.subscribe(Journal, Story, name="-")),
    "an iteration without async with": (
        RuntimeError,
        lambda db: anext(db.subscribe(Journal, Story, name="reader")),
    ),
}


def with_client(test: Callable[[tercet.Client], Awaitable[None]]) -> None:
    """Run ``test`` with a client of a cluster that runs ``Journal``."""

    async def connect_and_test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await test(db)

    with_cluster(connect_and_test, options={"machines": (definition_of(Journal),)})


async def use(result: Any) -> None:
    """Await or enter the result of a call, if that is possible."""
    if isinstance(result, Awaitable):
        await result
    elif hasattr(result, "__aenter__"):
        async with result:
            pass


def test_misuse_raises_and_writes_nothing() -> None:
    async def test(db: tercet.Client) -> None:
        for description, (expected, misuse) in _MISUSES.items():
            with pytest.raises(expected):
                await use(misuse(db))
                pytest.fail(f"the client accepted {description}")
        assert await db.get("a") is None

    with_client(test)


def test_open_subscription_cannot_be_entered_again() -> None:
    async def test(db: tercet.Client) -> None:
        async with db.subscribe(Journal, Story, name="reader") as events:
            with pytest.raises(RuntimeError):
                await use(events)

    with_client(test)


def test_check_of_a_released_lock_raises() -> None:
    async def test(db: tercet.Client) -> None:
        async with db.lock("a") as handle:
            handle.check()
        with pytest.raises(tercet.LeaseLost):
            handle.check()

    with_client(test)


def test_entry_that_was_never_written_is_not_reported_as_removed() -> None:
    async def test(db: tercet.Client) -> None:
        registration = Registration(rpc_client_of(db), b"web/1", b"", 5, None, print)
        assert not await registration.wait_removed()

    with_client(test)


def test_result_that_the_caller_lacks_is_a_rejection_only_for_a_query() -> None:
    """The command has run, and ``Rejected`` would promise that it had no effect."""

    async def test(db: tercet.Client) -> None:
        with pytest.raises(OutcomeUnknown):
            await db.call(OutdatedJournal.post)
        with pytest.raises(tercet.Rejected):
            await db.call(OutdatedJournal.count)

    with_client(test)


def test_subscription_stays_before_an_event_that_it_cannot_decode() -> None:
    async def test(db: tercet.Client) -> None:
        await db.call(Journal.post)
        incompatible_story = make_dataclass("Story", [("title", str)])
        events: Any = db.subscribe(Journal, incompatible_story, since=0)
        with pytest.raises(tercet.Rejected):
            await anext(events)
        assert events.position == 0

    with_client(test)


def test_subscription_to_an_unknown_state_machine_raises_instead_of_waiting() -> None:
    async def test(db: tercet.Client) -> None:
        with pytest.raises(RpcError) as raised:
            await anext(db.subscribe("missing", Story, since=0))
        assert raised.value.code == Status.NOT_FOUND

    with_client(test)


def test_error_of_python_names_the_public_class() -> None:
    with pytest.raises(TypeError, match=r"^Client\.put\(\) missing"):
        tercet.connect().put("key")  # type: ignore[call-arg, unused-coroutine]


def test_client_without_a_bridge_rejects_asyncio() -> None:
    db = tercet.Client(rpc_client_of(tercet.connect()))
    with pytest.raises(RuntimeError, match="only on Trio"):
        asyncio.run(db.__aenter__())
