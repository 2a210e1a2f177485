"""Faults that fail single file calls, and the programs that exit because of them."""

from __future__ import annotations

import errno
import os
import re
import sqlite3
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

import tercet
from tercet.sim.host_os.disk_errors import FAULTS_OF_CALL
from tercet.sim.search.plan import read_plan
from tercet.sim.testbed.world import SimulatedWorld

from tests.support.plugins.tiers import nightly
from tests.support.sim.search.searches import replace_atomically, search

#: Each call, given a descriptor of the file "old", and whether its manual page lists ENOSPC.
CALLS: dict[str, tuple[Callable[[int], object], bool]] = {
    "write": (lambda file: os.write(file, b"x"), True),
    "fsync": (lambda file: os.fsync(file), True),  # the name is replaced only during a run
    "fallocate": (lambda file: os.posix_fallocate(file, 0, 9000), True),
    "create": (lambda _: os.open("new", os.O_CREAT), True),
    "mkdir": (lambda _: os.mkdir("new"), True),
    "mknod": (lambda _: os.mkfifo("new"), True),
    "symlink": (lambda _: os.symlink("old", "new"), True),
    "link": (lambda _: os.link("old", "new"), True),
    "rename": (lambda _: os.rename("old", "new"), True),
    "setxattr": (lambda _: os.setxattr("old", "user.b", b""), True),
    "truncate": (lambda file: os.ftruncate(file, 9000), False),
    "unlink": (lambda _: os.unlink("old"), False),
    "rmdir": (lambda _: os.rmdir("directory"), False),
    "chmod": (lambda _: os.chmod("old", 0o600), False),
    "chown": (lambda _: os.chown("old", -1, -1), False),
    "utime": (lambda _: os.utime("old"), False),
    "removexattr": (lambda _: os.removexattr("old", "user.a"), False),
}


def error_of(call: Callable[[int], object], kind: str, seed: int = 0, amount: int = 0) -> int | None:
    """Return the errno of a call that follows the injection of a fault. A failed call must change nothing."""

    async def test(world: SimulatedWorld) -> int | None:
        def program() -> int | None:
            os.mkdir("directory")
            Path("old").write_text("old")
            os.setxattr("old", "user.a", b"")
            file = os.open("old", os.O_RDWR)
            with world.inflict(kind, "app", amount=amount):
                try:
                    call(file)
                except OSError as error:
                    assert sorted(os.listdir()) == ["directory", "old"]
                    assert Path("old").read_text() == "old"
                    return error.errno
                with pytest.raises(OSError, match="No space left"):  # the fault still waits
                    Path("large").write_bytes(bytes(10_000))
            return None

        return await world.host("app").run(program)

    return SimulatedWorld(seed, file_system="common").run(test)


@pytest.mark.costly
@pytest.mark.parametrize("name", [name for name, faults in FAULTS_OF_CALL.items() if faults])
def test_call_fails_only_with_the_errors_of_linux(name: str) -> None:
    call, allocates = CALLS[name]
    assert error_of(call, "io-error") == errno.EIO
    assert error_of(call, "no-space") == (errno.ENOSPC if allocates else None)


@pytest.mark.costly
@pytest.mark.parametrize("call", [lambda file: os.read(file, 1), CALLS["unlink"][0], CALLS["truncate"][0]])
def test_disk_faults_never_give_enospc_to_a_call_that_needs_no_space(call: Callable[[int], object]) -> None:
    assert {error_of(call, "disk-errors", seed, amount=1) for seed in range(5)} == {errno.EIO}
    assert error_of(call, "disk-full") is None


def play(plan: str, program: Callable[[], Any]) -> tuple[Any, int]:
    """Return the result of a program on the host "a", and how often it was started."""

    async def test(world: SimulatedWorld) -> tuple[Any, int]:
        started = world.host("a").start(program)
        return await started.wait(), started.starts

    return SimulatedWorld(0, schedule=read_plan(f"0,{plan}").schedule, limit=10).run(test)


def test_short_write_needs_two_bytes_and_the_next_write_fails() -> None:
    def program() -> tuple[int, bytes]:
        with open("file", "wb", buffering=0) as file:
            count = file.write(b"a") + file.write(b"bc")
            with pytest.raises(OSError, match="No space left"):
                file.write(b"c")
            file.write(b"d")
        return count, Path("file").read_bytes()

    assert play("short-write@0:a~write1:a", program) == ((2, b"abd"), 1)


@pytest.mark.parametrize("kind", ["no-space", "short-write", "io-error"])
def test_closing_a_buffered_file_does_not_complete_a_failed_write(kind: str) -> None:
    def program() -> str:
        with pytest.raises(OSError), open("file", "w") as file:
            file.write("value")
            file.flush()
        return Path("file").read_text()

    assert play(f"{kind}@0:a^write2:a", program)[0] != "value"


def test_failed_fsync_leaves_data_that_no_later_fsync_makes_durable() -> None:
    def program() -> None:
        with open("file", "wb", buffering=0) as file:
            os.sync()
            file.write(b"data")
            with pytest.raises(OSError, match="Input/output error"):
                os.fsync(file)
            os.fsync(file)
        assert Path("file").read_bytes() == b"data"

    async def test(world: SimulatedWorld) -> bytes:
        await world.host("a").run(program)
        world.crash("a").heal()
        return await world.host("a").run(Path("file").read_bytes)

    schedule = read_plan("0,io-error@0:a^sync2:a").schedule
    assert SimulatedWorld(0, schedule=schedule, file_system="common").run(test) != b"data"


def save() -> None:
    Path("file").write_text("value")


def handling(handler: Callable[[], object]) -> Callable[[], None]:
    def program() -> None:
        try:
            save()
        except OSError:
            handler()

    return program


def in_a_thread() -> None:
    thread = threading.Thread(target=save)
    thread.start()
    thread.join()


def with_a_lingering_thread() -> None:
    threading.Thread(target=time.sleep, args=(60,)).start()
    save()


def in_sqlite() -> None:
    with closing(sqlite3.connect("db")) as db:
        db.execute("create table if not exists state(value)")


async def in_a_task() -> None:
    save()


@pytest.mark.costly
@pytest.mark.parametrize(
    "program",
    [
        save,
        handling(lambda: int("x")),
        handling(lambda: sys.exit(1)),
        in_a_thread,
        with_a_lingering_thread,
        in_sqlite,
        in_a_task,
    ],
)
def test_program_that_exits_because_of_a_failed_call_restarts(program: Callable[[], Any]) -> None:
    assert play("no-space@0:a^write2:a", program) == (None, 2)


def test_other_errors_after_a_failed_call_fail_the_test() -> None:
    def check() -> None:
        raise AssertionError("the invariant")

    def ignore_error() -> None:
        with suppress(OSError):
            save()
        int(Path("file").read_text())

    with pytest.raises(AssertionError, match="the invariant"):
        play("no-space@0:a^write2:a", handling(check))
    with pytest.raises(ValueError, match="invalid literal"):
        play("no-space@0:a^write2:a", ignore_error)


def test_fault_that_the_test_injects_itself_reaches_the_test() -> None:
    async def test(world: SimulatedWorld) -> None:
        host = world.host("a")
        with world.inflict("no-space", host), pytest.raises(OSError, match="No space left"):
            await host.run(save)

    SimulatedWorld(0).run(test)


@pytest.mark.costly
@pytest.mark.parametrize("kind", ["no-space", "short-write", "io-error"])
@pytest.mark.parametrize(("delay", "failures"), [(0.3, 4), (0, 32)])
def test_lasting_fault_ends_after_its_duration_or_32_calls(kind: str, delay: float, failures: int) -> None:
    def count_failures() -> int:
        for count in range(100):
            with suppress(OSError), open("file", "ab", buffering=0) as file:
                if file.write(b"ab") == 2:
                    return count
            time.sleep(delay)
        raise AssertionError("the fault has not ended")

    assert play(f"{kind}@0+1000:a^write2:a", count_failures) == (failures, 1)


def test_program_restarts_until_the_disk_has_space() -> None:
    assert play("no-space@0+250:a^write2:a", save) == (None, 4)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("kind", "record"),
    [("no-space", lambda old, new: os.rename(old, new)), nightly("io-error", lambda old, _: os.unlink(old))],
)
def test_search_fails_the_call_that_records_a_failure(kind: str, record: Callable[[str, str], None]) -> None:
    def work(_: list[int]) -> None:
        Path("running").touch()
        with suppress(OSError):
            try:
                os.rename("running", "done")
            except OSError:
                record("running", "failed")
        assert not Path("running").exists()

    assert re.search(rf"--tercet-replay '0,{kind}@0\+\d+:c1\^write2:c1'", search(work, seeds=40))


def ignore_short_write(_: list[int]) -> None:
    with open("new", "wb", buffering=0) as file:
        file.write(b"value")
    os.rename("new", "state")
    assert Path("state").read_text() == "value"


@pytest.mark.costly
@pytest.mark.parametrize("faults", [nightly("all"), "disk-full"])
def test_search_finds_an_ignored_short_write(faults: str) -> None:
    report = search(ignore_short_write, 100, faults=faults)
    assert "short-write c1, right before c1 calls write on /data/new in ignore_short_write" in report
    assert re.search(r"--tercet-replay '\d+,short-write@0:c1\^write2:c1'", report)


@pytest.mark.costly
def test_search_passes_a_correct_program_that_handles_no_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert search(replace_atomically, 30, faults="disk-errors,disk-full") == ""
    assert re.search("kinds of fault fired|io-error, no-space, short-write", capsys.readouterr().err)


@pytest.mark.costly
def test_kills_at_fault_points_see_several_orders_of_listdir() -> None:
    orders = set()

    def program() -> None:
        for name in "abcd":
            Path(name).touch()
        orders.add(tuple(os.listdir()))

    @tercet.simulate(faults="kill", seeds=[0] * 12)
    async def test(world: SimulatedWorld) -> None:
        await world.host("a").run(program)

    test()
    assert len(orders) > 1
