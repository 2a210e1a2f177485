"""Random sequences of file calls give the same results on a simulated host as on Linux, for any user."""

from __future__ import annotations

import errno
import inspect
import os
import shutil
import stat
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import Phase
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from tercet.sim.testbed.world import SimulatedWorld

from tests.support.model_search import search_model
from tests.support.plugins.tiers import costly

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the reference is Linux")

SLOTS = st.integers(0, 2)
PLAIN = ["a", "b", "d", "f", "l", "d/a", "d/e", "d/f", "d/e/a", "l/f"]
ODD = st.builds(
    lambda names, end: "/".join(names) + end,
    st.lists(st.sampled_from([*"adefl", ".", "..", "é" * 128]), min_size=1, max_size=3),
    st.sampled_from(["", "", "/", "//"]),
)
PATHS = st.one_of(st.sampled_from(PLAIN), st.sampled_from([*PLAIN, "", "a\0", "./" * 2048]), ODD)
BASES = st.one_of(st.none(), st.none(), SLOTS)
MODES = st.sampled_from([0o777, 0o755, 0o644, 0o600, 0o500, 0o300, 0o000, 0o4755, 0o2775, 0o1777])
FLAGS = st.builds(
    lambda access, options: access | sum(options),
    st.sampled_from([os.O_RDONLY, os.O_WRONLY, os.O_RDWR]),
    st.sets(st.sampled_from([os.O_CREAT, os.O_EXCL, os.O_TRUNC, os.O_APPEND, os.O_NOFOLLOW]), max_size=3),
) | st.sampled_from([os.O_DIRECTORY, os.O_DIRECTORY | os.O_NOFOLLOW, os.O_CREAT | os.O_RDWR])
OFFSETS = st.integers(-1, 12)


def summarize(result: os.stat_result) -> tuple[object, ...]:
    """Return the fields that do not depend on the type of the file system or on the clock."""
    sizes = None if stat.S_ISDIR(result.st_mode) else (result.st_size, result.st_nlink)
    modified = result.st_mtime_ns if result.st_mtime < 100 else "recently"
    return stat.filemode(result.st_mode), result.st_uid, result.st_gid, sizes, modified


class Program:
    """The state of one side: a few descriptors, which the steps select by slot."""

    def __init__(self) -> None:
        os.makedirs("d/e")
        os.symlink("d", "l")
        self.fds = [os.open(name, os.O_CREAT | os.O_RDWR, 0o666) for name in ("f", "d/f")]
        self.fds.append(os.open("d", os.O_RDONLY))

    def at(self, slot: int | None) -> int | None:
        return None if slot is None else self.fds[slot]

    def replace(self, slot: int, descriptor: int) -> None:
        os.close(self.fds[slot])
        self.fds[slot] = descriptor

    def outcome(self, step: Step) -> object:
        try:
            return step(self)
        except OSError as error:
            names = [name for name in (error.filename, error.filename2) if not isinstance(name, int | None)]
            return errno.errorcode[error.errno or 0], names
        except ValueError:
            return "ValueError"


Step = Callable[[Program], object]


def list_entries(path: str) -> object:
    with os.scandir(path) as entries:
        found = sorted(entries, key=lambda entry: entry.name)
    assert [entry.name for entry in found] == sorted(os.listdir(path))
    return [(one.path, one.is_dir(follow_symlinks=False), one.is_symlink()) for one in found]


def remove_tree(path: str) -> None:
    os.chmod(path, 0o700)
    for entry in os.scandir(path):
        if entry.is_dir(follow_symlinks=False):
            remove_tree(entry.path)
    shutil.rmtree(path)


class FileCalls(RuleBasedStateMachine):
    """Each rule makes a real call. The end of an example repeats all calls in one simulation."""

    def __init__(self) -> None:
        super().__init__()
        self.steps: list[tuple[Step, object]] = []
        self.reached: set[object] = set()  # the names of the errors
        self.seed = 0
        self.outside, self.umask = os.getcwd(), os.umask(0o022)
        self.scratch = os.path.realpath(tempfile.mkdtemp())
        os.makedirs(top := f"{self.scratch}/1/2/3/top")
        os.chdir(top)
        self.top, self.real = top, Program()

    def call(self, step: Step, *paths: tuple[str, int | None]) -> None:
        """Make a call, unless one of its paths, each relative to a slot, leaves the test's directory."""
        for path, slot in paths:
            base = "/proc/self/cwd" if slot is None else f"/proc/self/fd/{self.real.fds[slot]}"
            for part in (path, os.path.dirname(path.rstrip("/"))):
                with suppress(ValueError):
                    if not f"{os.path.realpath(f'{base}/{part}')}/".startswith(f"{self.top}/"):
                        return
        outcome = self.real.outcome(step)
        self.steps.append((step, outcome))
        if isinstance(outcome, tuple) and outcome[0] in errno.errorcode.values():
            self.reached.add(outcome[0])

    def teardown(self) -> None:
        for descriptor in self.real.fds:
            os.close(descriptor)
        os.chdir(self.outside)
        os.umask(self.umask)
        remove_tree(self.scratch)

        def repeat() -> list[object]:
            program = Program()
            return [program.outcome(step) for step, _ in self.steps]

        async def test(world: SimulatedWorld) -> list[object]:
            return await world.host("app").run(repeat)

        for (step, real), simulated in zip(self.steps, SimulatedWorld(self.seed).run(test), strict=True):
            assert simulated == real, f"{simulated} != {real} in {inspect.getclosurevars(step).nonlocals}"

    @initialize(seed=st.integers(0, 9))
    def choose_seed(self, seed: int) -> None:
        self.seed = seed

    @rule(path=PATHS, at=BASES, flags=FLAGS, mode=MODES, slot=SLOTS)
    def open(self, path: str, at: int | None, flags: int, mode: int, slot: int) -> None:
        self.call(lambda p: p.replace(slot, os.open(path, flags, mode, dir_fd=p.at(at))), (path, at))
        self.call(lambda p: summarize(os.fstat(p.fds[slot])))

    @rule(path=PATHS, at=BASES, name=st.sampled_from(["mkdir", "rmdir", "unlink", "readlink"]))
    def on_name(self, path: str, at: int | None, name: str) -> None:
        self.call(lambda p: getattr(os, name)(path, dir_fd=p.at(at)), (path, at))

    @rule(old=PATHS, new=PATHS, at=BASES, to=BASES, name=st.sampled_from(["rename", "replace", "link"]))
    def on_two_names(self, old: str, new: str, at: int | None, to: int | None, name: str) -> None:
        def step(p: Program) -> Any:
            return getattr(os, name)(old, new, src_dir_fd=p.at(at), dst_dir_fd=p.at(to))

        self.call(step, (old, at), (new, to))

    @rule(points_to=PATHS, path=PATHS, at=BASES)
    def symlink(self, points_to: str, path: str, at: int | None) -> None:
        self.call(lambda p: os.symlink(points_to, path, dir_fd=p.at(at)), (path, at))

    @rule(path=PATHS, at=BASES, follow=st.booleans(), wanted=st.integers(0, 7))
    def look(self, path: str, at: int | None, follow: bool, wanted: int) -> None:
        self.call(lambda p: summarize(os.stat(path, dir_fd=p.at(at), follow_symlinks=follow)), (path, at))
        self.call(lambda p: os.access(path, wanted, dir_fd=p.at(at), follow_symlinks=follow), (path, at))
        self.call(lambda p: list_entries(path), (path, None))

    @rule(path=PATHS, at=BASES, mode=MODES)
    def chmod(self, path: str, at: int | None, mode: int) -> None:
        self.call(lambda p: os.chmod(path, mode, dir_fd=p.at(at)), (path, at))

    @rule(path=PATHS, uid=st.sampled_from([-1, os.geteuid(), 7]), gid=st.sampled_from([-1, os.getegid()]))
    def chown(self, path: str, uid: int, gid: int) -> None:
        self.call(lambda p: os.lchown(path, uid, gid), (path, None))

    @rule(path=PATHS, seconds=st.sampled_from([None, (1, 2), (1.5, 2.25)]), follow=st.booleans())
    def utime(self, path: str, seconds: Any, follow: bool) -> None:
        self.call(lambda p: os.utime(path, seconds, follow_symlinks=follow), (path, None))

    @rule(mask=st.sampled_from([0, 0o022, 0o077, 0o277]))
    def set_umask(self, mask: int) -> None:
        self.call(lambda p: os.umask(mask))

    @rule(path=PATHS)
    def chdir(self, path: str) -> None:
        self.call(lambda p: os.chdir(path), (path, None))
        self.call(lambda p: os.getcwd().removeprefix(self.top).removeprefix("/data"))

    @rule(path=PATHS, slot=SLOTS, size=OFFSETS, by_name=st.booleans())
    def truncate(self, path: str, slot: int, size: int, by_name: bool) -> None:
        self.call(lambda p: os.truncate(path if by_name else p.fds[slot], size), (path, None))

    @rule(slot=SLOTS, data=st.binary(max_size=5), offset=st.none() | OFFSETS)
    def write(self, slot: int, data: bytes, offset: int | None) -> None:
        self.call(
            lambda p: os.write(p.fds[slot], data) if offset is None else os.pwrite(p.fds[slot], data, offset)
        )
        self.call(lambda p: os.fsync(p.fds[slot]))

    @rule(slot=SLOTS, offset=OFFSETS, whence=st.integers(0, 2))
    def read(self, slot: int, offset: int, whence: int) -> None:
        if stat.S_ISREG(os.fstat(self.real.fds[slot]).st_mode):  # the offsets of a directory are opaque
            self.call(lambda p: os.lseek(p.fds[slot], offset, whence))
        self.call(lambda p: os.read(p.fds[slot], 4))
        self.call(lambda p: os.pread(p.fds[slot], 20, offset))
        self.call(lambda p: summarize(os.fstat(p.fds[slot])))


#: Every user gets these, also root.
ERRORS = ("ENOENT", "EEXIST", "ENOTDIR", "EISDIR", "ENAMETOOLONG", "EINVAL", "EBADF")


@pytest.mark.parametrize(("seed", "examples"), [(1, 10), costly(2, 60)])
def test_simulated_calls_have_the_results_of_the_system(seed: int, examples: int) -> None:
    # Shrinking would take minutes, and a failure names its call.
    search_model(FileCalls, ERRORS, seed=seed, examples=examples, steps=50, phases=[Phase.generate])
