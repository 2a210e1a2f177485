"""What power cuts and disk faults leave of a host's files, in the two crash models."""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trio

from tercet.sim.host_os.fs.paths import current_file_system
from tercet.sim.testbed.world import SimulatedWorld
from tercet.sim.world.journal import MODELS, Model

from tests.support.plugins.tiers import nightly_except
from tests.support.sim.host_os.programs import run

ROUNDS = 100


def sync(*paths: str) -> None:
    for path in paths:
        os.fsync(descriptor := os.open(path, os.O_RDONLY))
        os.close(descriptor)


def write(path: str, text: str = "x", mode: str = "w") -> None:
    with open(path, mode) as file:
        file.write(text)


def contents(directory: str) -> str:
    """Describe a tree, as in "d/ d/f=text link@"."""
    found = []
    for path in sorted(Path(directory).rglob("*")):
        suffix = "@" if path.is_symlink() else "/" if path.is_dir() else f"={path.read_text()}"
        found.append(f"{path.relative_to(directory)}{suffix}")
    return " ".join(found)


def outcomes(model: Model, program: Callable[[], object], look: Callable[[str], Any] = contents) -> set[Any]:
    """Return what power cuts leave after ``program``. Each round starts with one durable file, a=old."""

    def prepare(name: str) -> None:
        os.mkdir(f"/data/{name}")
        os.chdir(f"/data/{name}")
        write("a", "old")
        os.sync()
        program()

    async def test(world: SimulatedWorld) -> set[Any]:
        found = set()
        for number in range(ROUNDS):
            host = world.host(f"h{number % 20}")
            await host.run(prepare, str(number))
            with world.crash(host):
                await trio.sleep(0.01)
            found.add(await host.run(look, f"/data/{number}"))
        return found

    return SimulatedWorld(1, file_system=model).run(test)


def replace_correctly() -> None:
    write("t", "new")
    sync("t")
    os.rename("t", "a")
    sync(".")


def replace_without_syncing_the_directory() -> None:
    write("t", "new")
    sync("t")
    os.rename("t", "a")


def replace_without_syncing_the_file() -> None:
    write("t", "new")
    os.rename("t", "a")
    sync(".")


def sync_only_a_new_file() -> None:
    os.mkdir("d")
    write("d/f")
    sync("d/f")


def sync_a_new_directory_but_not_its_parent() -> None:
    sync_only_a_new_file()
    sync("d")


def rename_a_directory() -> None:
    sync_only_a_new_file()
    os.sync()
    os.rename("d", "e")


def remove_a_directory() -> None:
    os.mkdir("d")
    os.rename("a", "d/a")
    os.sync()
    os.rename("d/a", "a")
    os.rmdir("d")


def create_then_remove() -> None:
    os.symlink("a", "b")
    os.unlink("a")


def rotate() -> None:
    os.rename("a", "b")
    write("a", "")


def move_and_sync_the_source() -> None:
    os.mkdir("d")
    os.sync()
    os.rename("a", "d/a")
    sync(".")


def nest_directories_both_ways() -> None:
    os.makedirs("d/e")
    os.sync()
    os.rename("d/e", "e")
    os.rename("d", "e/d")


def create_then_truncate() -> None:
    os.mkdir("d")
    os.truncate("a", 0)


def create_then_append_and_sync() -> None:
    os.mkdir("d")
    write("a", "er", "a")
    sync("a")


#: For each program, what "common" can leave, and what only "posix" can leave in addition.
CASES: dict[Callable[[], None], tuple[set[str], set[str]]] = {
    replace_correctly: ({"a=new"}, set()),
    replace_without_syncing_the_directory: ({"a=new", "a=old t=new"}, {"a=old"}),
    replace_without_syncing_the_file: ({"a=new", "a="}, set()),
    sync_only_a_new_file: ({"a=old d/ d/f=x"}, {"a=old", "a=old d/"}),
    sync_a_new_directory_but_not_its_parent: ({"a=old d/ d/f=x"}, {"a=old"}),
    rename_a_directory: ({"a=old d/ d/f=x", "a=old e/ e/f=x"}, set()),
    remove_a_directory: ({"d/ d/a=old", "a=old d/", "a=old"}, set()),
    create_then_remove: ({"a=old", "a=old b@", "b@"}, {""}),
    rotate: ({"a=old", "b=old", "a= b=old"}, set()),
    move_and_sync_the_source: ({"d/ d/a=old"}, set()),
    nest_directories_both_ways: ({"a=old d/ d/e/", "a=old d/ e/", "a=old e/ e/d/"}, set()),
    create_then_truncate: ({"a=old", "a=old d/", "a= d/"}, {"a="}),
    create_then_append_and_sync: ({"a=older d/"}, {"a=older"}),
}


@pytest.mark.costly
@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize(
    "program", nightly_except(CASES, [replace_without_syncing_the_file]), ids=lambda program: program.__name__
)
def test_power_cut_leaves_exactly_the_states_of_its_model(program: Callable[[], None], model: Model) -> None:
    common, only_posix = CASES[program]
    assert outcomes(model, program) == (common if model == "common" else common | only_posix)


@pytest.mark.costly
@pytest.mark.parametrize("model", MODELS)
def test_mode_is_durable_only_after_fsync(model: Model) -> None:
    def mode(directory: str) -> int:
        return os.stat(f"{directory}/a").st_mode & 0o777

    def change_and_sync() -> None:
        os.chmod("a", 0o600)
        sync("a")

    assert outcomes(model, lambda: os.chmod("a", 0o600), mode) == {0o644, 0o600}
    assert outcomes(model, change_and_sync, mode) == {0o600}


@pytest.mark.nightly
@pytest.mark.parametrize("model", MODELS)
def test_power_cut_after_random_calls_leaves_a_tree_with_every_file_that_was_never_removed(
    model: Model,
) -> None:
    rng, history = random.Random(1), list[str]()
    names = ["a", "b", "d", "e", "d/a", "d/e", "e/a", "e/d", "d/e/a"]

    def program() -> None:
        os.makedirs("d/e")
        os.sync()
        history[:] = [contents(".")]
        for _ in range(25):
            old, new = rng.sample(names, 2)
            calls: list[tuple[Any, ...]] = (
                [(os.rename, old, new), (os.rename, old, new), (os.rmdir, old), (sync, old), (sync, ".")]
                + [(os.mkdir, new)] * (model == "common")  # under "posix", a lost directory takes its files
            )
            call, *args = rng.choice(calls)
            with suppress(OSError):
                call(*args)
                history.append(contents("."))

    def is_sound(directory: str) -> bool:
        found = contents(directory)
        return found in history if model == "common" else found.count("=old") == 1

    assert outcomes(model, program, is_sound) == {True}


@pytest.mark.costly
def test_power_cut_restores_link_counts_and_used_space() -> None:
    def program() -> None:
        os.mkdir("d")
        os.link("a", "d/b")
        write("d/c", "more")
        sync("d", "d/c")

    def look(directory: str) -> tuple[int, int, int]:
        files = {path.stat().st_ino: path.stat().st_size for path in Path("/data").rglob("[abc]")}
        unexplained = current_file_system().used() - sum(files.values())
        return os.stat(directory).st_nlink, os.stat(f"{directory}/a").st_nlink, unexplained

    assert outcomes("posix", program, look) == {(2, 1, 0), (3, 2, 0)}


@pytest.mark.costly
@pytest.mark.parametrize("model", MODELS)
def test_retry_of_a_failed_fsync_does_not_persist_its_data(model: Model) -> None:
    def program() -> None:
        disk = current_file_system().disk
        with open("a", "ab", buffering=0) as file:
            file.write(b"er")
            disk.error_rate = 1
            with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
                os.fsync(file)
            disk.error_rate = 0
            os.fsync(file)

    assert outcomes(model, program) == {"a=old"}


def test_timeline_names_what_a_power_cut_lost() -> None:
    def program() -> None:
        for name in ("appended", "private", "removed", "renamed", "replaced"):
            write(name)
        os.sync()
        write("appended", "more", "a")
        os.chmod("private", 0o600)
        os.unlink("removed")
        os.rename("renamed", "moved")
        write("created")
        os.link("created", "temporary")
        os.rename("temporary", "replaced")
        os.makedirs("directory/inner")

    async def test(world: SimulatedWorld) -> list[str]:
        await world.host("app").run(program)
        world._sim.crash("app", "lose")
        return [event.text for event in world.timeline if "synced" in event.text]

    assert [text.partition(":")[0] for text in SimulatedWorld(1).run(test)] == [
        "loses the last 4 of 5 bytes of /data/appended",
        "loses /data/created",
        "loses the directory /data/directory with all its contents",
        "loses the renaming of /data/renamed to /data/moved",
        "loses a change of the mode, owner or extended attributes of /data/private",
        "has /data/removed again",
        "loses /data/replaced",
    ]


@pytest.mark.costly
def test_seed_chooses_the_order_of_a_directory_which_is_stable() -> None:
    def program() -> tuple[str, ...]:
        for name in "abcdefgh":
            write(name)
        assert os.listdir() == os.listdir() == [entry.name for entry in os.scandir()]
        return tuple(os.listdir())

    orders = [run(program, seed)[0] for seed in range(12)]
    assert len(set(orders)) > 3 and orders[5] == run(program, 5)[0]


def test_full_disk_makes_a_write_short_or_fails_it() -> None:
    def program() -> set[int]:
        current_file_system().disk.capacity, counts = 100, set()
        for _ in range(50):
            descriptor, count = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), 0
            with suppress(OSError):
                count = os.write(descriptor, bytes(700))
            assert os.lseek(descriptor, 0, os.SEEK_CUR) == os.fstat(descriptor).st_size == count
            counts.add(count)
        return counts

    assert {0, 100} < run(program)[0] <= set(range(101))


def test_removed_file_takes_space_until_it_is_closed() -> None:
    def program() -> None:
        current_file_system().disk.capacity = 10
        write("full", "x" * 10)
        with open("full"):
            os.unlink("full")
            with pytest.raises(OSError, match=f"Errno {errno.ENOSPC}"):
                write("other")
        write("other")

    run(program)


def test_unknown_crash_model_is_rejected() -> None:
    with pytest.raises(ValueError, match="common"):
        SimulatedWorld(1, file_system="ext4")  # type: ignore[arg-type]
