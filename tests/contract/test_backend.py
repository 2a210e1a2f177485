"""Contract of the Backend interface, for LMDB and the simulator."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, nullcontext

import pytest
import trio

from tercet.core.errors import Corruption
from tercet.net.world import World

from tests.support.contract.machines import Machine, happens_during


def test_committed_rows_persist_across_reopen(machine: Machine) -> None:
    async def body(world: World) -> None:
        backend = world.disk.open_backend(f"{machine.folder}/backend")
        assert backend.get("a", b"k") is None
        assert list(backend.scan("a")) == []
        await backend.commit([("a", b"k", b"1"), ("b", b"k", b"other"), ("a", b"gone", b"")])
        assert backend.get("a", b"gone") == b""
        backend.commit_now([("a", b"k", b"2"), ("a", b"gone", None), ("c", b"missing", None)])
        assert [backend.get(*place) for place in (("a", b"k"), ("b", b"k"), ("a", b"gone"))] == [
            b"2",
            b"other",
            None,
        ]
        borrowed = backend.borrow("a", b"k")
        assert borrowed is not None and bytes(borrowed) == b"2"
        assert backend.borrow_unverified("a", b"k") == b"2"
        assert backend.borrow_unverified("a", b"absent") is None
        backend.close()
        backend.close()
        with pytest.raises(OSError, match="closed"):
            backend.get("a", b"k")
        again = world.disk.open_backend(f"{machine.folder}/backend")
        view = again.view()
        assert list(view.rows()) == [(name, *row) for name in "ab" for row in view.scan(name)]
        assert [(name, list(view.scan(name))) for name in "ab"] == [
            ("a", [(b"k", b"2")]),
            ("b", [(b"k", b"other")]),
        ]
        view.close()
        again.close()

    machine.run(body)


def test_scans_are_ordered_and_bounded(machine: Machine) -> None:
    async def body(world: World) -> None:
        backend = world.disk.open_backend(f"{machine.folder}/backend")
        keys = [b"\x00", b"a", b"a\x00", b"ab", b"b", b"\xff\xff"]
        await backend.commit([("rows", key, key * 2) for key in reversed(keys)])
        assert [key for key, _ in backend.scan("rows")] == keys
        assert [key for key, _ in backend.scan("rows", b"a", b"b")] == [b"a", b"a\x00", b"ab"]
        assert [key for key, _ in backend.scan("rows", b"a\x00", None, 2)] == [b"a\x00", b"ab"]
        assert [key for key, _ in backend.scan("rows", b"aa", b"aa")] == []
        assert list(backend.scan("rows", b"b", b"c")) == [(b"b", b"bb")]
        backend.close()

    machine.run(body)


def test_view_is_isolated_from_later_commits(machine: Machine) -> None:
    async def body(world: World) -> None:
        backend = world.disk.open_backend(f"{machine.folder}/backend")
        await backend.commit([("rows", b"%04d" % n, bytes(2000)) for n in range(100)])
        view = backend.view()
        rows = view.scan("rows")
        first = next(rows)
        for n in range(20):
            await backend.commit([("rows", b"%04d" % n, None), ("new", b"n", b"%d" % n)])
        await backend.defragment()
        await backend.commit([("rows", b"0099", None)])
        assert [first[0], *(key for key, _ in rows)] == [b"%04d" % n for n in range(100)]
        assert [bucket for bucket, _, _ in view.rows()] == ["rows"] * 100
        assert (view.get("rows", b"0000"), view.get("new", b"n")) == (bytes(2000), None)
        assert len(list(backend.scan("rows"))) == 79
        view.close()
        with pytest.raises(OSError, match="closed"):
            view.get("rows", b"0000")
        backend.close()

    machine.run(body)


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tercet.net.real.backend._DEFRAGMENT_STEP_BYTES", 20_000)
    monkeypatch.setattr("tercet.sim.world.backend.DEFRAGMENT_STEP_BYTES", 20_000)


def test_defragment_includes_the_commits_between_its_steps_and_outruns_them(
    machine: Machine, small_steps: None
) -> None:
    async def body(world: World) -> None:
        path = f"{machine.folder}/backend"
        backend = world.disk.open_backend(path)
        rng = random.Random(1)
        expected = {b"%04d" % number: rng.randbytes(2000) for number in range(0, 200, 2)}
        await backend.commit([("rows", key, value) for key, value in expected.items()])
        steps = 0

        @asynccontextmanager
        async def commit_first() -> AsyncIterator[None]:
            nonlocal steps
            steps += 1
            assert steps < 30
            deleted = rng.sample(sorted(expected), 5)
            written = {b"%04d" % rng.randrange(200): rng.randbytes(2000) for _ in range(5)}
            written[b"last%02d" % steps] = bytes(50_000)  # more than one step copies
            await backend.commit([("rows", key, None) for key in deleted])
            backend.commit_now([("rows", key, value) for key, value in written.items()])
            for key in deleted:
                del expected[key]
            expected.update(written)
            yield

        await backend.defragment(guard=commit_first)
        assert steps > 5
        assert dict(backend.scan("rows")) == expected
        backend.close()
        with closing(world.disk.open_backend(path)) as reopened:
            assert dict(reopened.scan("rows")) == expected

    machine.run(body)


@pytest.mark.parametrize("interruption", ["cancel", "close"])
def test_defragment_that_is_interrupted_between_steps_changes_nothing(
    machine: Machine, small_steps: None, interruption: str
) -> None:
    async def body(world: World) -> None:
        path = f"{machine.folder}/backend"
        backend = world.disk.open_backend(path)
        await backend.commit([("rows", b"%04d" % number, bytes(2000)) for number in range(100)])
        await backend.commit([("rows", b"%04d" % number, None) for number in range(50)])
        size = backend.size()
        files = world.disk.list(machine.folder)
        scope = trio.CancelScope()

        @asynccontextmanager
        async def interrupt_afterward() -> AsyncIterator[None]:
            yield
            if interruption == "cancel":
                scope.cancel()
            else:
                backend.close()

        with scope, pytest.raises(OSError, match="closed") if interruption == "close" else nullcontext():
            await backend.defragment(guard=interrupt_afterward)
        backend.close()
        assert world.disk.list(machine.folder) == files
        with closing(world.disk.open_backend(path)) as reopened:
            assert reopened.size() == size
            assert len(list(reopened.scan("rows"))) == 50

    machine.run(body)


def test_defragment_frees_unused_space(machine: Machine) -> None:
    async def body(world: World) -> None:
        path = f"{machine.folder}/backend"
        backend = world.disk.open_backend(path)
        await backend.commit([("rows", b"%04d" % n, bytes(8000)) for n in range(200)])
        await backend.commit([("rows", b"%04d" % n, None) for n in range(10, 200)])
        before = backend.size()
        assert before > 200 * 8000
        assert backend.size_in_use() < before // 4
        await backend.defragment()
        assert backend.size() < before // 4
        assert backend.size_in_use() <= backend.size() < before < backend.size_limit()
        assert [key for key, _ in backend.scan("rows")] == [b"%04d" % n for n in range(10)]
        await backend.commit([("rows", b"after", b"it")])
        backend.close()
        again = world.disk.open_backend(path)
        assert len(list(again.scan("rows"))) == 11
        again.close()

    machine.run(body)


def test_a_closed_backend_can_be_renamed_over_another(machine: Machine) -> None:
    async def body(world: World) -> None:
        old, new = f"{machine.folder}/backend", f"{machine.folder}/backend.new"
        for path, value in ((old, b"old"), (new, b"new")):
            backend = world.disk.open_backend(path)
            await backend.commit([("rows", b"k", value)])
            backend.close()
        world.disk.rename(new, old)
        world.disk.sync_dir(machine.folder)
        assert not world.disk.exists(new)
        backend = world.disk.open_backend(old)
        assert backend.get("rows", b"k") == b"new"
        backend.close()

    machine.run(body)


def test_commit_is_atomic_under_cancellation(machine: Machine) -> None:
    async def body(world: World) -> None:
        backend = world.disk.open_backend(f"{machine.folder}/backend")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(backend.commit, [("rows", b"%02d" % n, b"v") for n in range(50)])
            await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()
        backend.close()
        again = world.disk.open_backend(f"{machine.folder}/backend")
        assert len(list(again.scan("rows"))) in (0, 50)
        again.close()

    machine.run(body)


def test_opening_non_backend_file_raises_corruption(machine: Machine) -> None:
    async def body(world: World) -> None:
        world.disk.write_atomic(f"{machine.folder}/file", b"no backend" * 1000)
        with pytest.raises(Corruption):
            world.disk.open_backend(f"{machine.folder}/file")

    machine.run(body)


def test_closed_views_do_not_count_toward_the_reader_limit(machine: Machine) -> None:
    async def body(world: World) -> None:
        backend = world.disk.open_backend(f"{machine.folder}/backend")
        closed = []  # a caller may keep a closed view, as the log retention does
        for _ in range(200):
            closed.append(backend.view())
            closed[-1].close()
        await backend.commit([("rows", b"k", b"v")])
        assert backend.readers() == 1
        backend.close()

    machine.run(body)


def test_new_view_sees_a_commit_before_its_caller_resumes_but_get_does_not(machine: Machine) -> None:
    async def body(world: World) -> None:
        backend = world.disk.open_backend(f"{machine.folder}/backend")
        returned = None  # the value of the last commit that has returned
        sizes = (backend.size(), backend.size_in_use())

        async def commit() -> None:
            nonlocal returned, sizes
            value = (returned or b"") + bytes(5000)
            await backend.commit([("rows", b"a", value), ("rows", b"b", value)])
            returned = value
            sizes = (backend.size(), backend.size_in_use())

        def view_is_ahead() -> bool:
            assert backend.get("rows", b"a") == returned
            assert dict(backend.scan("rows")).get(b"b") == returned
            assert (backend.size(), backend.size_in_use()) == sizes
            with closing(backend.view()) as view:
                assert view.get("rows", b"a") == view.get("rows", b"b")
                return view.get("rows", b"a") != returned

        assert await happens_during(world, commit, view_is_ahead)
        backend.close()

    machine.run(body)


def test_cancelled_caller_starts_no_commit_or_defragmentation(machine: Machine) -> None:
    async def body(world: World) -> None:
        backend = world.disk.open_backend(f"{machine.folder}/backend")
        with world.clock.timeout(-1) as commit_scope:
            await backend.commit([("rows", b"k", b"v")])
        with world.clock.timeout(-1) as defragment_scope:
            await backend.defragment()
        assert commit_scope.cancelled_caught and defragment_scope.cancelled_caught
        with closing(backend.view()) as view:
            assert not list(view.rows())
        backend.close()

    machine.run(body)


def test_scan_fails_after_a_commit_or_after_its_view_is_closed(machine: Machine) -> None:
    async def body(world: World) -> None:
        backend = world.disk.open_backend(f"{machine.folder}/backend")
        await backend.commit([("rows", b"a", b"1"), ("rows", b"b", b"2")])
        view = backend.view()
        scans = [backend.scan("rows"), view.scan("rows")]
        assert [next(scan) for scan in scans] == [(b"a", b"1")] * 2
        await backend.commit([("rows", b"c", b"3")])
        view.close()
        for scan in scans:
            with pytest.raises(OSError):
                next(scan)
        backend.close()

    machine.run(body)


def test_borrowed_value_is_a_read_only_memoryview(machine: Machine) -> None:
    async def body(world: World) -> None:
        backend = world.disk.open_backend(f"{machine.folder}/backend")
        await backend.commit([("rows", b"k", b"value")])
        for borrowed in (backend.borrow("rows", b"k"), backend.borrow_unverified("rows", b"k")):
            assert isinstance(borrowed, memoryview)
            assert borrowed.readonly
            assert borrowed == b"value"
        backend.close()

    machine.run(body)


def test_open_views_are_counted_and_limited(machine: Machine) -> None:
    async def body(world: World) -> None:
        backend = world.disk.open_backend(f"{machine.folder}/backend")
        views = [backend.view() for _ in range(100)]
        await backend.commit([("rows", b"k", b"v")])
        with pytest.raises(OSError, match="reader"):
            for _ in range(26):
                views.append(backend.view())
        assert backend.readers() == 1 + len(views)
        with pytest.raises(OSError, match="reader"):
            await backend.commit([("rows", b"k", b"w")])
        for view in views:
            view.close()
        backend.close()

    machine.run(body)


def test_file_grows_with_each_commit_only_while_a_view_is_open(machine: Machine) -> None:
    async def body(world: World) -> None:
        backend = world.disk.open_backend(f"{machine.folder}/backend")

        async def growth() -> int:
            before = backend.size()
            for number in range(20):
                await backend.commit([("rows", b"k", b"%02d" % number)])
            return backend.size() - before

        await growth()
        assert await growth() == 0
        with closing(backend.view()):
            assert await growth() >= 15 * 4096
        assert backend.size_in_use() < backend.size() // 2
        backend.close()

    machine.run(body)


def test_empty_file_opens_as_an_empty_backend(machine: Machine) -> None:
    async def body(world: World) -> None:
        world.disk.write_atomic(f"{machine.folder}/file", b"")
        backend = world.disk.open_backend(f"{machine.folder}/file")
        assert list(backend.scan("a")) == []
        backend.close()

    machine.run(body)


def test_sum_is_no_row_and_intact_data_equals_the_disk(machine: Machine) -> None:
    async def body(world: World) -> None:
        path = f"{machine.folder}/backend"
        with closing(world.disk.open_backend(path)) as backend:
            await backend.commit([("a", b"kept", b"1"), ("a", b"gone", b"2")])
            backend.start_summing()
            await backend.commit([("a", b"gone", None)])
            await backend.compare_with_disk(0, 64 << 10)  # raises ``Damaged`` for a difference
        with closing(world.disk.open_backend(path)) as backend:
            await backend.commit([("a", b"kept", b"3")])
            with closing(backend.view()) as view:
                assert list(view.rows()) == [("a", b"kept", b"3")]  # this verifies the sum

    machine.run(body)
