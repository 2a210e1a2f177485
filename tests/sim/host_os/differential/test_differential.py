"""Differential tests: each program runs under real Python and as a command, and must behave the same.

The programs are the tables of the TOML files in this directory. A table has these keys:

| Key | Meaning |
|---|---|
| a name with a dot | The text of a file in the working directory. With a shebang, the file is executable. |
| ``command`` | A line of the shell. The default is ``python main.py``. |
| ``build`` | Lines of the shell that compile C code in the directory. ``$INCLUDE`` has Python's headers. |
| ``status`` | The exit status under real Python, which reveals a mistake in a program. The default is 0. |
| ``needs`` | The modules without which the program is skipped. |
| ``python`` | The oldest version that can run the program, such as ``[3, 14]``. |
| ``refused`` | The simulator raises an ``Escape`` that matches this regular expression. |
| ``remedy`` | With ``refused``: a command that follows the message's advice, and behaves like Python. |
| ``differs`` | The words of docs/simulated-hosts.md or ``CommandProgram`` for a known difference. |
| ``simulated`` | With ``differs``: a regular expression for the output, or for the error of the test. |
"""

from __future__ import annotations

import builtins
import gc
import locale
import os
import re
import subprocess
import sys
import sysconfig
import time
import tomllib
import traceback
import warnings
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tercet.sim.applications.commands.command_line import default_environment
from tercet.sim.engine.escape_guard import Escape
from tercet.sim.host_os.preemption import Preempt
from tercet.sim.testbed.host import CommandProgram, ProgramExited
from tercet.sim.testbed.world import SimulatedWorld

pytestmark = [
    pytest.mark.costly,
    pytest.mark.skipif(sys.platform != "linux", reason="the simulator follows Linux"),
]

#: The simulation of unmodified programs is frozen, so CI runs a sample of each file.
PROGRAMS_IN_CI = {
    "imports.circular_import",
    "imports.flask_finds_its_application",
    "libraries.library_of_an_extension_module",
    "lifetime.order_of_exit",
    "limits.hashes_of_strings",
    "limits.settings_of_the_interpreter_are_not_shared",
    "processes.fork",
    "processes.statuses_of_children",
    "processes.trio_open_process",
    "processes.trio_run_process",
    "startup.console_script",
    "startup.module",
    "warnings.shown_once_in_each_process",
}
REFERENCE = Path(__file__).parents[4] / "docs" / "simulated-hosts.md"
#: The lines of a traceback, other than its exceptions. Programs print the frames that matter to them.
TRACEBACK_FRAMES = re.compile(r"^(Traceback \(most recent call last\):|  .*)\n", re.MULTILINE)
ADDRESS = re.compile(r"0x[0-9a-f]{6,}")


@dataclass(frozen=True)
class Program:
    """One table of a TOML file. The module's docstring describes the fields."""

    files: dict[str, str]
    command: str = "python main.py"
    build: str | None = None
    status: int = 0
    needs: list[str] = field(default_factory=list)
    python: list[int] = field(default_factory=list)
    refused: str | None = None
    remedy: str | None = None
    differs: str | None = None
    simulated: str | None = None


class Outcome(NamedTuple):
    stdout: str
    stderr: str
    status: int


def load_programs() -> dict[str, Program]:
    """Return all programs, by names such as "startup.sitecustomize"."""
    programs = {}
    for path in sorted(Path(__file__).parent.glob("*.toml")):
        for name, table in tomllib.loads(path.read_text(encoding="utf-8")).items():
            files = {key: value for key, value in table.items() if "." in key}
            settings = {key: value for key, value in table.items() if key not in files}
            programs[f"{path.stem}.{name}"] = Program(files, **settings)
    return programs


PROGRAMS = load_programs()


def case(name: str) -> Any:
    """Return a program's name as a test parameter, with its tier and the compiler that it needs."""
    marks = []
    if PROGRAMS[name].build is not None:
        marks.append(pytest.mark.needs("cc"))
    if name not in PROGRAMS_IN_CI and not name.startswith("new_python."):
        marks.append(pytest.mark.nightly)
    return pytest.param(name, marks=marks)


def install(program: Program, directory: Path) -> Path:
    """Write the files of a program to a new directory and return it, or skip the test."""
    if sys.version_info < tuple(program.python):
        pytest.skip("needs a newer Python")
    for module in program.needs:
        if find_spec(module) is None:
            pytest.skip(f"needs {module}")
    directory.mkdir()
    for name, text in program.files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
        if text.startswith("#!"):
            path.chmod(0o755)
    if program.build is not None:
        build(program.build, directory)
    return directory


def build(script: str, directory: Path) -> None:
    include = Path(sysconfig.get_path("include"))
    if "$INCLUDE" in script and not (include / "Python.h").exists():
        pytest.skip("needs the headers of Python")
    environment = os.environ | {"INCLUDE": str(include)}
    subprocess.run(["sh", "-ec", script], cwd=directory, env=environment, check=True)


def outcome_of(stdout: str, stderr: str, status: int, directory: Path) -> Outcome:
    """Remove what may differ between any two runs: the working directory, addresses and tracebacks."""
    stderr = ADDRESS.sub("0x", TRACEBACK_FRAMES.sub("", stderr))
    return Outcome(stdout.replace(str(directory), "."), stderr.replace(str(directory), "."), status)


def run_on_linux(program: Program, command: str, parent: Path) -> Outcome:
    directory = install(program, parent / "linux")
    result = subprocess.run(
        command,
        shell=True,
        cwd=directory,
        env=default_environment("app"),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        umask=0o022,
        timeout=300,
        check=False,
    )
    # A shell that has not replaced itself with the program reports a fatal signal in this way.
    status = result.returncode if result.returncode >= 0 else 128 - result.returncode
    return outcome_of(result.stdout, result.stderr, status, directory)


def run_in_simulator(program: Program, command: str, parent: Path) -> Outcome:
    directory = install(program, parent / "simulated")

    async def test(world: SimulatedWorld) -> Outcome:
        host = world.host("app", directory=directory)
        host.start(time.sleep, 500)  # only a host with a second thread is preempted
        process = host.start(command)
        try:
            await process.wait()
        except ProgramExited as error:
            return outcome_of(process.stdout, process.stderr, error.status, directory)
        except Exception as error:
            # The test receives an uncaught exception, which only a hook of the program has printed.
            last_line = "".join(traceback.format_exception_only(error))
            errors = process.stderr.removesuffix(last_line) + last_line
            return outcome_of(process.stdout, errors, 1, directory)
        return outcome_of(process.stdout, process.stderr, 0, directory)

    before = settings_of_real_process()
    try:
        return SimulatedWorld(1, preempt=Preempt.CALLS | Preempt.CODE | Preempt.DELAYS).run(test)
    finally:
        assert settings_of_real_process() == before


def settings_of_real_process() -> list[object]:
    """Return the settings that programs of the suite change, and that must not reach the test."""
    import resource  # not on Windows

    return [
        sys.flags,
        sys.getrecursionlimit(),
        sys.getswitchinterval(),
        sys.get_int_max_str_digits(),
        sys.dont_write_bytecode,
        sys.unraisablehook,
        getattr(sys, "tracebacklimit", None),
        sorted(vars(builtins)),
        gc.isenabled(),
        gc.get_threshold(),
        locale.setlocale(locale.LC_ALL),
        warnings.formatwarning,
        os.nice(0),
        os.sched_getaffinity(0),
        resource.getrlimit(resource.RLIMIT_NOFILE),
    ]


@pytest.mark.parametrize(
    "name", [case(name) for name, it in PROGRAMS.items() if not it.refused and not it.differs]
)
def test_command_behaves_like_python(name: str, tmp_path: Path) -> None:
    program = PROGRAMS[name]
    expected = run_on_linux(program, program.command, tmp_path)
    assert expected.status == program.status, expected.stderr
    assert run_in_simulator(program, program.command, tmp_path) == expected


@pytest.mark.parametrize("name", [case(name) for name, it in PROGRAMS.items() if it.refused])
def test_refusal_names_the_call_and_a_remedy_that_works(
    name: str, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    program = PROGRAMS[name]
    on_linux = run_on_linux(program, program.command, tmp_path)
    assert on_linux.status == program.status, on_linux.stderr
    with pytest.raises(Escape, match=program.refused):
        run_in_simulator(program, program.command, tmp_path)

    assert program.remedy is not None
    other_path = tmp_path_factory.mktemp("remedy")
    expected = run_on_linux(program, program.remedy, other_path)
    assert expected.status == 0, expected.stderr
    assert run_in_simulator(program, program.remedy, other_path) == expected


@pytest.mark.parametrize("name", [case(name) for name, it in PROGRAMS.items() if it.differs])
def test_known_difference_is_documented(name: str, tmp_path: Path) -> None:
    program = PROGRAMS[name]
    assert program.differs is not None
    assert program.simulated is not None
    on_linux = run_on_linux(program, program.command, tmp_path)
    assert on_linux.status == program.status, on_linux.stderr
    try:
        simulated = run_in_simulator(program, program.command, tmp_path).stdout
    except Exception as error:
        simulated = f"the test fails with {error!r}"
    assert re.search(program.simulated, simulated)
    assert not re.search(program.simulated, on_linux.stdout)
    docstring = str(CommandProgram.__doc__).replace("``", "`")
    documentation = f"{REFERENCE.read_text(encoding='utf-8')} {docstring}"
    is_documented = program.differs in " ".join(documentation.split())
    assert is_documented
