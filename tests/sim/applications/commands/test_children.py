"""Child processes under faults, their errors, and what is rejected. The contract tests have the rest."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
import trio

from tercet.sim.engine.escape_guard import Escape
from tercet.sim.faults.catalog import Fault
from tercet.sim.testbed.host import ProgramExited
from tercet.sim.testbed.world import SimulatedWorld

from tests.support.sim.applications.commands.projects import run_side_by_side, write

#: Each process starts the next generation, and prints how that has ended.
GENERATIONS = """
    import os, subprocess, sys, time
    depth = int(sys.argv[1])
    print("starts", depth)
    if depth < 2:
        print("status", subprocess.call([sys.executable, "tree.py", str(depth + 1)]))
    time.sleep(2)
    print(depth, "has the parent", os.getppid())
    time.sleep(100)
"""


def output_after(directory: Path, fault: str, amount: int = 0) -> list[str]:
    """Return what the generations print in the 3 s after a fault."""
    write(directory, tree=GENERATIONS)

    async def test(world: SimulatedWorld) -> list[str]:
        program = world.host("app", directory=directory).start("python tree.py 0")
        await trio.sleep(1)
        assert program.stdout.splitlines() == ["starts 0", "starts 1", "starts 2"]
        handle = world.inflict(fault, "app", amount=amount)
        await trio.sleep(2)
        handle.heal()
        await trio.sleep(1)
        return program.stdout.splitlines()[3:]

    return SimulatedWorld(1).run(test)


@pytest.mark.costly
def test_parent_sees_the_kill_of_its_child_whose_own_child_becomes_an_orphan(tmp_path: Path) -> None:
    lines = output_after(tmp_path, "kill-process", 2)
    assert lines == ["status -9", "2 has the parent 1", "0 has the parent 1"]


@pytest.mark.costly
@pytest.mark.parametrize(("fault", "amount"), [("kill-process", 1), ("kill", 0), ("terminate", 1000)])
def test_descendants_end_with_the_program(tmp_path: Path, fault: str, amount: int) -> None:
    assert output_after(tmp_path, fault, amount) == ["starts 0", "starts 1", "starts 2"]


def test_awaited_command_restarts_after_a_kill_that_its_own_call_has_triggered(tmp_path: Path) -> None:
    write(tmp_path, job="open('result', 'w').close(); print('done')")
    fault = Fault(0, "kill-process", 10, ("h0",), event="write", host="h0")
    assert run_side_by_side(tmp_path, "python job.py", schedule=(fault,)) == ["done"]


def test_function_can_start_a_child() -> None:
    def program() -> str:
        return subprocess.check_output(
            [sys.executable, "-c", "import socket; print(socket.gethostname())"], text=True
        )

    assert SimulatedWorld(1).run(lambda world: world.host("app").run(program)) == "app\n"


@pytest.mark.costly
@pytest.mark.parametrize(
    ("start", "error"),
    [
        ("subprocess.call([sys.executable, '-c', '1 / 0'])", ZeroDivisionError),
        ("subprocess.run([sys.executable, '-c', 'assert 0'], capture_output=True)", AssertionError),
        ("multiprocessing.Process(target=divmod, args=(1, 0)).start()", ZeroDivisionError),
        ("os._exit(3)", ProgramExited),
    ],
)
def test_error_without_a_fault_fails_the_test(tmp_path: Path, start: str, error: type[Exception]) -> None:
    with pytest.raises(error):
        run_side_by_side(tmp_path, f'python -c "import multiprocessing, os, subprocess, sys; {start}"')


def test_error_of_a_child_after_a_fault_is_left_to_its_parent(tmp_path: Path) -> None:
    write(tmp_path, app="import subprocess; print(subprocess.call(['python', '-c', '1 / 0']))")

    async def test(world: SimulatedWorld) -> str:
        host = world.host("app", directory=tmp_path)
        world.inflict("pause", "app").heal()
        return await host.run("python app.py")

    assert SimulatedWorld(1).run(test) == "1\n"


def test_immediate_exit_skips_the_exit_handlers(tmp_path: Path) -> None:
    code = "import atexit, os; atexit.register(print, 'late'); print('early'); os._exit(0)"
    assert run_side_by_side(tmp_path, f'python -c "{code}"') == ["early"]


def test_version_control_is_not_installed(tmp_path: Path) -> None:
    source = """
        import subprocess
        print(subprocess.getstatusoutput("git describe 2>/dev/null"))
        try:
            subprocess.run(["git", "describe"])
        except FileNotFoundError as error:
            print(error.filename)
    """
    write(tmp_path, app=source)
    assert run_side_by_side(tmp_path, "python app.py") == ["(127, 'sh: git: not found')\ngit"]


@pytest.mark.parametrize(
    ("module", "source", "message"),
    [
        ("app", "import os; os.fork()", "fork is not simulated; keep the program in the foreground"),
        ("rq", "import os; os.fork()", "-w rq.worker.SimpleWorker"),
        ("app", "import subprocess; subprocess.run('env')", "env is not a Python program.*PATH"),
        ("app", "import trio; trio.run(trio.run_process, ['env'])", "env is not a Python program.*PATH"),
        ("app", "import multiprocessing as m; m.Process(target=lambda: 0).start()", "cannot pickle this one"),
    ],
)
def test_rejection_has_a_hint(tmp_path: Path, module: str, source: str, message: str) -> None:
    write(tmp_path, **{module: source})
    with pytest.raises(Escape, match=message):
        run_side_by_side(tmp_path, f"python -c 'import {module}'")


def test_thread_raises_an_asynchronous_exception_when_its_wait_ends(tmp_path: Path) -> None:
    source = """
        import ctypes, threading, time
        def work():
            began = time.monotonic()
            try:
                while True:
                    time.sleep(2)
            except TimeoutError:
                print(round(time.monotonic() - began))
        thread = threading.Thread(target=work)
        thread.start()
        time.sleep(3)
        error = ctypes.py_object(TimeoutError)
        for ident in (0, thread.ident):
            print(ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(ident), error))
    """
    write(tmp_path, app=source)
    assert run_side_by_side(tmp_path, "python app.py") == ["0\n1\n4"]


@pytest.mark.costly
@pytest.mark.parametrize("fault", ["kill", "terminate", "pause"])
@pytest.mark.parametrize("has_main_thread", [False, True])
@pytest.mark.parametrize("seed", range(2))
def test_trio_program_recovers_from_a_fault_during_run_process(
    fault: str, has_main_thread: bool, seed: int
) -> None:
    async def build() -> bytes:
        command = ["python", "-c", "import time; time.sleep(10); print('built')"]
        return (await trio.run_process(command, capture_stdout=True, capture_stderr=True)).stdout

    async def test(world: SimulatedWorld) -> None:
        host = world.host("app")
        program = host.start(trio.run, build) if has_main_thread else host.start(build)
        await trio.sleep(1)
        with world.inflict(fault, "app"):
            await trio.sleep(20)
        assert await program.wait() == b"built\n"
        assert program.starts == (1 if fault == "pause" else 2)
        host.start(build)  # the run ends while this child is alive
        await trio.sleep(1)

    SimulatedWorld(seed).run(test)
