"""Programs that use a block once, and check the contract afterward."""

from __future__ import annotations

import asyncio
import os
import stat
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import anyio
import anyio.lowlevel
import pytest

import tercet

from .member import BOUND, Member
from .runtimes import (
    FollowedCoroutine,
    Interrupter,
    Runtime,
    cancel_on_asyncio,
    cancel_on_trio,
    following_the_bridge,
)
from .trial import Point, Trial
from tests.support.plugins.leaks import may_stay


@dataclass(frozen=True)
class Block:
    """A block under test. Its functions serve the async and the blocking client alike.

    Attributes:
        open: Returns the block, given the value of its parent.
        use: Makes the body's call, given the values of the parent and of the block. If the block
            recovers from a loss, the result is true once it has.
        parent: The enclosing block: "client", "member", or "" for none, whose value is the ``Run``.
        cancels_parent: The cancellation also ends the parent, whose tasks the cleanup needs.
        rival_leaves_in: The phase in which the block waits for a rival; "": there is none.
        on_loss: "raises" ``LeaseLost``, "recovers" with a new lease, or "" if it has no lease.
        prepare: Called before each run.
        has_blocking_form: The blocking client has it too.
        shares_tasks: It starts tasks and a watch that serve the client's later blocks and calls too.
    """

    open: Callable[[Any], Any]
    use: Callable[[Any, Any], Any] = lambda db, _: db.put("plain", "", held=tercet.UNFENCED)
    parent: str = "client"
    cancels_parent: bool = False
    rival_leaves_in: str = ""
    on_loss: str = ""
    prepare: Callable[[Member], object] = lambda member: None
    has_blocking_form: bool = True
    shares_tasks: bool = False


@dataclass(frozen=True)
class Setting:
    """The member that clients connect to, and the arguments for embedded members."""

    member: Member
    embedded_options: dict[str, Any]


def open_sockets() -> set[int]:
    """Return the inodes of this process's sockets."""
    inodes = set()
    for descriptor in os.listdir("/dev/fd"):
        with suppress(OSError):  # it was closed meanwhile
            status = os.fstat(int(descriptor))
            if stat.S_ISSOCK(status.st_mode):
                inodes.add(status.st_ino)
    return inodes


def check_none_remains(what: str, leftovers: Callable[[], object], seconds: float) -> None:
    """Fail unless ``leftovers`` returns nothing within ``seconds``. This blocks the caller's loop."""
    deadline = time.monotonic() + seconds
    while remaining := leftovers():
        if time.monotonic() >= deadline:
            raise AssertionError(f"{what} remain after the block: {remaining}")
        time.sleep(0.001)


def _check_not_cancelling() -> None:
    caller = asyncio.current_task()
    assert caller is not None
    assert not caller.cancelling(), "a cancellation remains after the block"


class Run:
    """One run of a block that is cancelled at ``target``. None: it is not disturbed."""

    def __init__(self, setting: Setting, block: Block, runtime: Runtime, target: Point | None) -> None:
        self.trial = Trial(target, runtime.is_repeated)
        self._setting = setting
        self._member = setting.member
        self._block = block
        self._runtime = runtime
        self._is_blocking = runtime.library == "blocking"
        self._older_threads = set(threading.enumerate())
        self._seconds = 0.0  # that the block took

    def execute(self) -> None:
        """Run the block, and check the contract."""
        self._member.revoke_leases()  # of a run that has failed
        self._block.prepare(self._member)
        rival = self._member.rival(self._may_rival_leave) if self._block.rival_leaves_in else nullcontext()
        with following_the_bridge(self.trial), rival:
            if self._is_blocking:
                self._main_blocking()
            else:
                self._runtime.run(self._main)

    def open_parent(self, kind: str) -> Any:
        """Return the block that ``Block.parent`` names."""
        if kind == "member":
            return tercet.member(**self._setting.embedded_options)
        if kind == "client":
            connect = tercet.connect_sync if self._is_blocking else tercet.connect
            return connect(self._member.url, timeout=60)
        return nullcontext(self)

    def _may_rival_leave(self) -> bool:
        """After a cancellation the rival stays, so the block must stop waiting by itself."""
        return self.trial.phase == self._block.rival_leaves_in and not self.trial.disturbed_in

    # The program on an event loop.

    async def _main(self) -> None:
        assert self._runtime.cancellable is not None
        parent = self.open_parent(self._block.parent)
        with self._checking_the_process():
            if self._block.cancels_parent:
                with self._checking_the_release():
                    await self._runtime.cancellable(partial(self._program, parent))
                return
            async with parent as db:
                if self._block.parent:
                    await db.get("plain")  # the connection belongs to the parent
                with self._checking_the_release():
                    await self._runtime.cancellable(partial(self._program, nullcontext(db)))

    async def _program(self, parent: Any, cancel: Callable[[], object]) -> None:
        async with parent as db:
            if self._runtime.library == "trio":
                self._set_disturbance(partial(cancel_on_trio, self.trial, cancel))
                self.trial.follow_current_task("caller")
                await self._use_block(db)
            else:
                loop = asyncio.get_running_loop()
                self._set_disturbance(partial(cancel_on_asyncio, self.trial, loop, cancel))
                await FollowedCoroutine(self.trial, self._use_block(db))
            await self._after_block()

    async def _use_block(self, db: Any) -> None:
        with self._observing_the_block():
            async with self._block.open(db) as value:
                self.trial.phase = "body"
                try:
                    await self._body(db, value)
                finally:
                    self.trial.phase = "leaving"

    async def _body(self, db: Any, value: Any) -> None:
        await self._block.use(db, value)
        await anyio.lowlevel.checkpoint()  # on Trio, an item that is ready arrives without a suspension

    async def _after_block(self) -> None:
        """A block may end normally if its cancellation came late. The next suspension must then raise."""
        if self.trial.disturbed_in:
            await anyio.sleep(BOUND)
            raise AssertionError("the cancellation was lost")

    # The program with the blocking client.

    def _main_blocking(self) -> None:
        interrupter = Interrupter(self.trial)
        self._set_disturbance(interrupter.interrupt)
        parent = self.open_parent(self._block.parent)
        with self._checking_the_process(), interrupter.following_the_caller():
            if self._block.cancels_parent:
                with self._checking_the_release(), suppress(KeyboardInterrupt), parent as db:
                    self._use_block_blocking(db)
                return
            with parent as db:
                if self._block.parent:
                    db.get("plain")
                with self._checking_the_release(), suppress(KeyboardInterrupt):
                    self._use_block_blocking(db)

    def _use_block_blocking(self, db: Any) -> None:
        self._manager = self._block.open(db)  # a reference, so that no finalizer does the block's cleanup
        with self._observing_the_block(), self._manager as value:
            self.trial.phase = "body"
            try:
                self._body_blocking(db, value)
            finally:
                self.trial.phase = "leaving"
        self._after_block_blocking()

    def _body_blocking(self, db: Any, value: Any) -> None:
        self._block.use(db, value)

    def _after_block_blocking(self) -> None:
        assert not self.trial.disturbed_in, "the interrupt was lost"

    # The checks.

    def _set_disturbance(self, cancel: Callable[[], object]) -> None:
        self.trial.disturb = cancel

    @contextmanager
    def _observing_the_block(self) -> Iterator[None]:
        started_at = time.monotonic()
        try:
            with self.trial.block():
                yield
        finally:
            self._seconds = time.monotonic() - started_at

    @property
    def _grace_seconds(self) -> float:
        """A second ``KeyboardInterrupt`` ends the wait for the cleanup. Otherwise the block must wait."""
        return BOUND if self._is_blocking and self._runtime.is_repeated else 0.0

    @contextmanager
    def _checking_the_release(self) -> Iterator[None]:
        """After the body, which contains the block: check what the member holds, and the client's tasks."""
        closes_client = self._block.cancels_parent or not self._block.parent
        with nullcontext() if closes_client or self._grace_seconds else self.trial.pausing_after_the_block():
            yield
            if closes_client:
                check_none_remains("threads", self._new_threads, self._grace_seconds)
            check_none_remains("keys", self._member.keys, self._grace_seconds)
            check_none_remains("leases", self._member.leases, self._grace_seconds)
        if not self._block.shares_tasks:  # otherwise, they end with the client's sockets
            check_none_remains("watches", self._member.watch_streams, BOUND)  # no response confirms their end
            check_none_remains("Trio tasks", self._block_tasks, BOUND)
        assert self._seconds < BOUND, f"the block took {self._seconds:.1f} s"

    def _block_tasks(self) -> list[str]:
        """Return the block's tasks. A connection's probes also serve the client's other calls."""
        names = [task.name for task in self.trial.tasks.copy()]
        return [name for name in names if "._probe" not in name and ".MemberCheck." not in name]

    def _new_threads(self) -> list[str]:
        threads = set(threading.enumerate()) - self._older_threads
        return [thread.name for thread in threads if not may_stay(thread)]

    @contextmanager
    def _checking_the_process(self) -> Iterator[None]:
        """Check that the body, which includes the parent, leaves no thread, socket or asyncio task."""
        older_sockets = open_sockets()
        yield
        check_none_remains("threads", self._new_threads, self._grace_seconds)
        check_none_remains("sockets", lambda: open_sockets() - older_sockets, BOUND)  # the member's ends too
        if self._runtime.library == "asyncio":
            assert asyncio.all_tasks() == {asyncio.current_task()}, "asyncio tasks remain after the block"
            _check_not_cancelling()


class FailingRun(Run):
    """One run of a block whose body raises an exception, which the block must pass on unchanged."""

    async def _body(self, db: Any, value: Any) -> None:
        await super()._body(db, value)
        raise ZeroDivisionError

    def _body_blocking(self, db: Any, value: Any) -> None:
        super()._body_blocking(db, value)
        raise ZeroDivisionError

    @contextmanager
    def _observing_the_block(self) -> Iterator[None]:
        with pytest.raises(ZeroDivisionError), super()._observing_the_block():
            yield


class LossRun(Run):
    """One run of a block whose lease is revoked at ``target``. Its body ignores the first cancellations."""

    #: A body drops a cancellation in ``asyncio.wait_for``, or when it cancels and awaits another task.
    IGNORED_CANCELLATIONS = 2
    #: Seconds for which the body waits for each cancellation.
    CANCELLATION_SECONDS = BOUND

    def __init__(self, setting: Setting, block: Block, runtime: Runtime, target: Point | None) -> None:
        super().__init__(setting, block, runtime, target)
        self._revoking = threading.Lock()
        self._body_has_seen_loss = False
        self._has_raised = False
        self._has_continued = False  # after the block

    def execute(self) -> None:
        super().execute()
        assert self._has_continued, "a cancellation escaped from the block"
        lost_in = self.trial.disturbed_in
        if lost_in == "entering" and not self._body_has_seen_loss:
            return  # the block may raise, or enter with a new lease
        if lost_in == "leaving" and self._block.shares_tasks:
            return  # a shared lease may end after the block has confirmed its key
        if lost_in and self._block.on_loss == "raises":
            assert self._has_raised, "the block did not raise LeaseLost"
        else:
            assert not self._has_raised, "the block raised LeaseLost"

    def _set_disturbance(self, cancel: Callable[[], object]) -> None:
        self.trial.disturb = self._revoke

    def _revoke(self) -> None:
        with self._revoking:
            phase = self.trial.phase
            if self._member.revoke_leases():
                self.trial.disturbed_in = phase

    def _may_rival_leave(self) -> bool:
        return self.trial.phase == self._block.rival_leaves_in

    def _is_lost(self) -> bool:
        """Return whether the body runs without a lease."""
        with self._revoking:
            self._body_has_seen_loss = not self._member.leases()
        return self._body_has_seen_loss

    @contextmanager
    def _observing_the_block(self) -> Iterator[None]:
        try:
            with super()._observing_the_block():
                yield
        except tercet.LeaseLost:
            self._has_raised = True
        except tercet.Conflict:  # the ``held`` of a ``serve`` was lost before its entry
            assert self.trial.disturbed_in == "entering"

    async def _body(self, db: Any, value: Any) -> None:
        cancelled = anyio.get_cancelled_exc_class()
        if self._block.on_loss == "recovers":
            with anyio.fail_after(BOUND):
                while not await self._block.use(db, value):
                    pass
            return
        with suppress(tercet.TercetError, cancelled):  # a write with the lost lease is rejected
            await self._block.use(db, value)
        if self._is_lost():
            for _ in range(self.IGNORED_CANCELLATIONS):
                with suppress(cancelled):
                    await self._expect_cancellation()
            await self._expect_cancellation()

    async def _expect_cancellation(self) -> None:
        await anyio.sleep(self.CANCELLATION_SECONDS)
        raise AssertionError("the body still runs after the loss")

    def _body_blocking(self, db: Any, value: Any) -> None:
        if self._block.on_loss == "recovers":
            check_none_remains("missing entries", lambda: not self._block.use(db, value), BOUND)
            return
        with suppress(tercet.TercetError):
            self._block.use(db, value)
        if self._is_lost():
            for _ in range(self.IGNORED_CANCELLATIONS + 1):
                with pytest.raises(tercet.LeaseLost):
                    db.sleep(self.CANCELLATION_SECONDS)

    async def _after_block(self) -> None:
        """The block must not leave its own cancellation behind."""
        await anyio.lowlevel.checkpoint()
        if self._runtime.library == "asyncio":
            _check_not_cancelling()
        self._has_continued = True

    def _after_block_blocking(self) -> None:
        self._has_continued = True
