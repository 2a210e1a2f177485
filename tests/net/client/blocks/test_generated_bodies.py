"""A lost lock ends every body on asyncio. Hypothesis generates trees of task groups, threads and shields.

The lock is lost once every leaf waits. Shields and threads end only after all other leaves were cancelled.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, NamedTuple

import anyio
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import tercet

from tests.support.net.client.blocks.member import BOUND, TTL, Member, member_options


class Node(NamedTuple):
    """A part of a body. ``kind`` names the method of ``Body`` that runs it."""

    kind: str
    children: tuple[Node, ...] = ()

    def leaves(self) -> list[str]:
        return [leaf for child in self.children for leaf in child.leaves()] or [self.kind]


def leaves(*kinds: str) -> st.SearchStrategy[Node]:
    return st.sampled_from([Node(kind) for kind in kinds])


def trees(base: st.SearchStrategy[Node], *kinds: str) -> st.SearchStrategy[Node]:
    def parents(nodes: st.SearchStrategy[Node]) -> st.SearchStrategy[Node]:
        return st.builds(Node, st.sampled_from(kinds), st.lists(nodes, min_size=1, max_size=3).map(tuple))

    return st.recursive(base, parents, max_leaves=5)


UNPROTECTED = ("wait", "stubborn_wait", "abandoned_thread", "asyncio_thread")
PROTECTED = ("thread", "shield", "shielded_cleanup", "shielded_group")
ANYIO_PARENTS = ("anyio_group", "busy_anyio_group", "anyio_timeout", "asyncio_timeout")
#: asyncio's own cancellation ignores AnyIO's shields, so the tasks that asyncio starts have none.
ASYNCIO_TREES = trees(leaves(*UNPROTECTED), "asyncio_group", "gather", *ANYIO_PARENTS)
BODIES = trees(leaves(*PROTECTED) | ASYNCIO_TREES, *ANYIO_PARENTS)


class Body:
    """Runs a tree, and counts the progress of its leaves."""

    def __init__(self, db: Any) -> None:
        self._db = db
        self.started = asyncio.Semaphore(0)
        self.cancelled = asyncio.Semaphore(0)
        self.completed: list[str] = []
        self._tasks_may_end = asyncio.Event()
        self._threads_may_end = threading.Event()
        self._loop = asyncio.get_running_loop()

    def release(self) -> None:
        self._tasks_may_end.set()
        self._threads_may_end.set()

    async def run(self, node: Node) -> None:
        try:
            await getattr(self, node.kind)(*node.children)
        finally:
            if node.kind in UNPROTECTED:
                self.cancelled.release()
        if not node.children:
            await anyio.sleep(BOUND)
            raise AssertionError(f"the body still runs after {node.kind}")

    def _block(self) -> None:
        self._loop.call_soon_threadsafe(self.started.release)
        self._threads_may_end.wait()

    async def wait(self) -> None:
        self.started.release()
        await self._tasks_may_end.wait()

    async def stubborn_wait(self) -> None:
        self.started.release()
        for _ in range(3):
            with suppress(asyncio.CancelledError):
                await self._tasks_may_end.wait()

    async def abandoned_thread(self) -> None:
        await anyio.to_thread.run_sync(self._block, abandon_on_cancel=True)

    async def asyncio_thread(self) -> None:
        await asyncio.to_thread(self._block)

    async def thread(self) -> None:
        await anyio.to_thread.run_sync(self._block)
        self.completed.append("thread")

    async def shield(self) -> None:
        with anyio.CancelScope(shield=True):
            await self.wait()
            await self._db.get("key")
        self.completed.append("shield")

    async def shielded_cleanup(self) -> None:
        try:
            self.started.release()
            await anyio.sleep(BOUND)
        finally:
            with anyio.CancelScope(shield=True):
                await self._tasks_may_end.wait()
            self.completed.append("shielded_cleanup")

    async def shielded_group(self) -> None:
        with anyio.CancelScope(shield=True):
            async with asyncio.TaskGroup() as group:
                task = group.create_task(self.wait())
        task.result()
        self.completed.append("shielded_group")

    async def anyio_group(self, *children: Node) -> None:
        async with anyio.create_task_group() as group:
            for child in children:
                group.start_soon(self.run, child)

    async def busy_anyio_group(self, own: Node, *children: Node) -> None:
        async with anyio.create_task_group() as group:
            for child in children:
                group.start_soon(self.run, child)
            await self.run(own)

    async def anyio_timeout(self, *children: Node) -> None:
        with anyio.fail_after(3 * BOUND):
            await self.busy_anyio_group(*children)

    async def asyncio_timeout(self, *children: Node) -> None:
        async with asyncio.timeout(3 * BOUND):
            await self.busy_anyio_group(*children)

    async def asyncio_group(self, *children: Node) -> None:
        async with asyncio.TaskGroup() as group:
            for child in children:
                group.create_task(self.run(child))

    async def gather(self, *children: Node) -> None:
        await asyncio.gather(*map(self.run, children))


async def depose(db: Any, key: str, tree: Node, body: Body) -> None:
    try:
        async with asyncio.timeout(BOUND):
            for _ in tree.leaves():
                await body.started.acquire()
            await db.delete(key, held=tercet.UNFENCED)
            for kind in tree.leaves():
                if kind in UNPROTECTED:
                    await body.cancelled.acquire()
    finally:
        body.release()


async def lose_lock(url: str, tree: Node) -> None:
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(len(tree.leaves())))
    loop_errors: list[object] = []
    loop.set_exception_handler(lambda _, context: loop_errors.append(context))
    task = asyncio.current_task()
    assert task is not None
    async with tercet.connect(url, timeout=BOUND) as db, anyio.create_task_group() as outer_group:
        body = Body(db)
        with pytest.raises(tercet.LeaseLost):
            async with db.lock("block", ttl=TTL) as held:
                outer_group.start_soon(depose, db, held.key, tree, body)
                await body.run(tree)
        assert task.cancelling() == 0
        await db.get("key")
    assert not outer_group.cancel_scope.cancel_called
    assert sorted(body.completed) == sorted(kind for kind in tree.leaves() if kind in PROTECTED)
    async with asyncio.timeout(BOUND):  # a cancelled ``gather`` does not wait for all its tasks
        await asyncio.gather(*asyncio.all_tasks() - {task}, return_exceptions=True)
    assert loop_errors == []


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with member_options(tmp_path_factory.mktemp("member")) as options, Member(options) as member:
        yield member.url


@pytest.mark.costly
@pytest.mark.parametrize("examples", [40, pytest.param(1000, marks=pytest.mark.nightly)])
def test_lost_lock_cancels_exactly_the_unprotected_parts_of_its_body(url: str, examples: int) -> None:
    @settings(max_examples=examples)
    @given(BODIES)
    @example(Node("anyio_group", (Node("thread"),)))
    @example(Node("anyio_group", (Node("thread"), Node("shield"))))
    @example(Node("anyio_group", (Node("asyncio_group", (Node("stubborn_wait"),)),)))
    @example(Node("gather", (Node("anyio_group", (Node("gather", (Node("wait"), Node("stubborn_wait"))),)),)))
    def check(tree: Node) -> None:
        # The cancellation of the added leaf shows that the loss has arrived, even if all others are shielded.
        if set(tree.leaves()) <= set(PROTECTED):
            tree = Node("busy_anyio_group", (tree, Node("wait")))
        asyncio.run(lose_lock(url, tree))

    check()
