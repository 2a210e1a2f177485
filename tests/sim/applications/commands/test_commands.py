"""A command is a process with its own modules, arguments, environment and output."""

from __future__ import annotations

import copyreg
import json
import logging
import os
import subprocess
import sys
import threading
import time
import zipapp
from functools import partial
from importlib.machinery import PathFinder
from pathlib import Path

import pytest
import trio

from tercet.sim.applications.commands import libraries
from tercet.sim.applications.commands.command_line import parse_command
from tercet.sim.engine.escape_guard import Escape
from tercet.sim.host_os.preemption import Preempt
from tercet.sim.recording.timeline import NoteEvent
from tercet.sim.testbed.host import ProgramExited
from tercet.sim.testbed.world import SimulatedWorld

from tests.support.sim.applications.commands.projects import run_side_by_side, write

# -- the command line -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "line",
    [
        "app --bind 0.0.0.0:$PORT ${PORT}x",
        """app 'a $PORT b' "c $PORT 'd'" \\$PORT "\\$PORT" """,
        "app ${UNSET:-8000} ${PORT:-1} 'x && y' %h",
    ],
)
def test_line_has_the_words_that_the_shell_finds(line: str) -> None:
    environment = {"PORT": "80"}
    printed = subprocess.check_output(["/bin/sh", "-c", f"printf '%s\\n' {line}"], env=environment, text=True)
    assert list(parse_command(line, environment, "/").arguments) == printed.splitlines()


@pytest.mark.parametrize(
    ("line", "error", "message"),
    [
        ("python a.py && python b.py", ValueError, "needs a shell for '&'"),
        ("python a.py > log", ValueError, "needs a shell"),
        ("python a.py $PORT", ValueError, r"\$PORT, which is not set"),
        ("A=1", ValueError, "names no program"),
        ("python", ValueError, "needs a script"),
        ("python -W", ValueError, "-W needs a value"),
        ("env", ValueError, "env is not a Python program"),
        ("uv run --no-sync uvicorn a:app", ValueError, "remove 'uv run' and its options"),
        ("poetry run python a.py", ValueError, "remove 'poetry run'"),
        ("no-such-program", FileNotFoundError, "install its package.*no-such-program"),
    ],
)
def test_command_that_cannot_run_is_rejected(
    tmp_path: Path, line: str, error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        run_side_by_side(tmp_path, line)


@pytest.mark.costly
@pytest.mark.parametrize("start", ["show.py", "-m show", "-u -c 'import show'"])
def test_command_starts_as_python_starts_it(tmp_path: Path, start: str) -> None:
    source = """
        import os, sys
        main = sys.modules["__main__"]
        print(sys.argv, sys.path[:2], os.getcwd(), os.environ["A"], getattr(main, "__file__", None), __name__)
    """
    write(tmp_path, show=source)
    line = f"A='1 2' PYTHONPATH=lib {sys.executable} {start} x 'y z'"
    real = subprocess.check_output(line, shell=True, cwd=tmp_path, text=True)
    assert run_side_by_side(tmp_path, line) == [real.strip()]


@pytest.mark.costly
def test_installed_console_script_runs(tmp_path: Path) -> None:
    write(tmp_path, hello="x = 1")
    [output] = run_side_by_side(tmp_path, "pygmentize -f raw hello.py")
    assert "Token.Operator\t'='" in output


def test_application_archive_runs(tmp_path: Path) -> None:
    (tmp_path / "shop").mkdir()
    write(tmp_path / "shop", __main__="import orders", orders="print(__file__)")
    zipapp.create_archive(tmp_path / "shop", tmp_path / "shop.pyz")
    assert run_side_by_side(tmp_path, "python shop.pyz") == [f"{tmp_path}/shop.pyz/orders.py"]


# -- what is private --------------------------------------------------------------------------------


def test_each_process_has_its_own_state(tmp_path: Path) -> None:
    source = """
        import http.client, json, logging, os, socket, sys, threading, time, warnings
        import click

        name = sys.argv[1]
        click.mark = os.environ["MARK"] = name
        os.environ["TZ"] = f"{name}-{len(name)}"
        time.tzset()
        socket.setdefaulttimeout(len(name))
        logging.basicConfig(format=name + " %(message)s", stream=sys.stdout)
        warnings.filterwarnings("error", name)
        http.client.HTTPConnection.mark = threading.mark = lambda: name
        time.sleep(1)
        import click

        marks = {click.mark, os.environ["MARK"], sys.argv[1], time.tzname[0], warnings.filters[0][1].pattern}
        marks |= {http.client.HTTPConnection.mark(), threading.mark()}
        logging.warning("%s %s %s", marks, socket.getdefaulttimeout(), time.localtime().tm_gmtoff // 3600)
    """
    write(tmp_path, app=source)
    before = (list(sys.path), dict(os.environ), time.tzname, list(logging.root.handlers), object.__hash__)
    outputs = run_side_by_side(tmp_path, "python -m app ONE", "python -m app OTHER")
    assert outputs == ["ONE {'ONE'} 3.0 3", "OTHER {'OTHER'} 5.0 5"]
    assert (sys.path, os.environ, time.tzname, logging.root.handlers, object.__hash__) == before
    assert not hasattr(threading, "mark")
    assert not hasattr(sys.modules.get("click"), "mark")


def reduce_to_text(error: BaseException) -> tuple[type[str], tuple[str]]:
    return str, (repr(error),)


def test_command_does_not_use_the_pickle_reducers_of_the_test(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Importing Dask registers tblib's reducers for all exceptions. A command has another copy of tblib."""
    monkeypatch.setitem(copyreg.dispatch_table, ValueError, reduce_to_text)
    monkeypatch.setitem(copyreg.dispatch_table, KeyError, partial(reduce_to_text))
    source = """
        import pickle, re
        print(pickle.loads(pickle.dumps([ValueError(1), KeyError(2), re.compile("a")])))
    """
    write(tmp_path, app=source)
    assert run_side_by_side(tmp_path, "python app.py") == ["[ValueError(1), KeyError(2), re.compile('a')]"]
    assert copyreg.dispatch_table[ValueError] is reduce_to_text


def test_pickle_reducer_of_a_command_reaches_no_other_process(tmp_path: Path) -> None:
    source = """
        import copy, copyreg, sys, time
        copyreg.pickle(ValueError, lambda error: (str, (name,)))
        name = sys.argv[1]
        time.sleep(1)
        print(copy.copy(ValueError()))
    """
    write(tmp_path, app=source)
    before = dict(copyreg.dispatch_table)
    assert run_side_by_side(tmp_path, "python app.py one", "python app.py other") == ["one", "other"]
    assert copyreg.dispatch_table == before


def test_commands_get_the_pickle_reducer_of_a_shared_package_that_they_import_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = """
        import copyreg
        class Handle: ...
        copyreg.pickle(Handle, lambda handle: (str, ("reduced",)))
    """
    write(tmp_path, shared_handles=source)
    monkeypatch.syspath_prepend(tmp_path)
    line = "python -c 'import copy, shared_handles; print(copy.copy(shared_handles.Handle()))'"
    outputs = run_side_by_side(tmp_path, line, line, shared_packages=["shared_handles"])
    del copyreg.dispatch_table[sys.modules.pop("shared_handles").Handle]
    assert outputs == ["reduced", "reduced"]


def test_environment_of_the_test_is_not_inherited(tmp_path: Path) -> None:
    [names] = run_side_by_side(tmp_path, "python -c 'import os; print(*sorted(os.environ))'")
    assert names == "HOME HOSTNAME LANG PATH"


def test_extension_module_has_its_own_static_variables(tmp_path: Path) -> None:
    """PyYAML's extension keeps the Python classes that it has imported in static variables."""
    source = """
        import time, yaml
        time.sleep(1)
        print(type(yaml.compose("a", yaml.CLoader)) is yaml.ScalarNode, yaml._yaml.__file__)
    """
    write(tmp_path, app=source)
    installed = pytest.importorskip("yaml._yaml").__file__
    assert run_side_by_side(tmp_path, "python app.py", "python app.py") == [f"True {installed}"] * 2


def test_copy_that_cannot_be_loaded_is_refused_even_if_the_import_is_optional(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("yaml._yaml")
    monkeypatch.setattr(libraries, "_TEMPORARY_DIRECTORY", str(tmp_path / "missing"))
    line = "python -c 'import yaml; print(yaml.__with_libyaml__)'"
    with pytest.raises(Escape, match=r"import yaml\._yaml called from .*shared_packages=\['yaml'\]"):
        run_side_by_side(tmp_path, line)
    assert run_side_by_side(tmp_path, line, shared_packages=["yaml"]) == ["True"]


def test_shared_package_is_the_one_of_the_test(tmp_path: Path) -> None:
    line = "python -c 'import click; print(id(click.Command))'"
    outputs = run_side_by_side(tmp_path, line, line, shared_packages=["click"])
    assert outputs == [str(id(pytest.importorskip("click").Command))] * 2


@pytest.mark.costly
@pytest.mark.parametrize("imported", ["front", "texts.core, front"])
@pytest.mark.parametrize(
    "statement",
    [
        "from .core import Text",
        "from texts.late import Text",
        "import texts.late; Text = texts.late.Text",
        "Text = importlib.import_module('.late', __name__).Text",
    ],
)
def test_late_import_in_a_dependency_of_a_shared_package_finds_the_same_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, imported: str, statement: str
) -> None:
    source = f"""
        import importlib, pickle
        from . import core
        def check(own):
            {statement}
            print(Text is core.Text, importlib.import_module("click") is own)
            print(pickle.loads(pickle.dumps(own.Command)) is own.Command)
    """
    pytest.importorskip("click")  # the test has a copy too
    (tmp_path / "texts").mkdir()
    write(tmp_path / "texts", __init__=source, core="class Text: ...", late="from .core import Text")
    write(tmp_path, front="from texts import check")
    monkeypatch.syspath_prepend(tmp_path)
    line = f"python -c 'import click, {imported}; front.check(click)'"
    outputs = run_side_by_side(tmp_path, line, line, shared_packages=["front"])
    for name in ("front", "texts", "texts.core", "texts.late"):
        sys.modules.pop(name, None)
    assert outputs == ["True True\nTrue"] * 2


def test_forward_reference_resolves_to_the_class_of_its_process(tmp_path: Path) -> None:
    source = """
        import typing
        def find() -> typing.Optional["Order"]: ...
        class Order: ...
        print(typing.get_type_hints(find)["return"] == typing.Optional[Order])
    """
    write(tmp_path, app=source)
    assert run_side_by_side(tmp_path, "python -m app", "python -m app") == ["True", "True"]


def test_restart_imports_the_modules_again(tmp_path: Path) -> None:
    write(
        tmp_path,
        state="starts = []",
        app="import state, time; state.starts += [1]; print(state.starts); time.sleep(2)",
    )

    async def test(world: SimulatedWorld) -> str:
        program = world.host("web", directory=tmp_path).start("python -m app")
        await trio.sleep(1)
        program.kill()
        return await program.wait()

    assert SimulatedWorld(1).run(test) == "[1]\n[1]\n"


# -- imports are program code -----------------------------------------------------------------------


@pytest.mark.costly
def test_top_level_of_a_module_is_seeded_and_keeps_its_exit_handler(tmp_path: Path) -> None:
    source = """
        import atexit, uuid
        class Channel:
            def __init__(self, number): self.number = number
        order = [channel.number for channel in {Channel(number) for number in range(20)}]
        atexit.register(print, uuid.uuid4(), order)
    """
    write(tmp_path, library=source)
    outputs = [run_side_by_side(tmp_path, "python -c 'import library'", seed=seed)[0] for seed in (1, 1, 2)]
    assert outputs[0] == outputs[1]
    assert all(
        one != other for one, other in zip(outputs[0].split(" ", 1), outputs[2].split(" ", 1), strict=True)
    )


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(3))
def test_threads_wait_for_an_import_in_progress_unless_it_is_circular(tmp_path: Path, seed: int) -> None:
    source = """
        import threading
        def use(name): print(__import__(name).value)
        for name in ("a", "b", "slow", "slow"):
            threading.Thread(target=use, args=[name]).start()
    """
    write(
        tmp_path,
        app=source,
        slow="import time; time.sleep(1); value = 1",
        a="import time; time.sleep(1); import b; value = 1",
        b="import time; time.sleep(1); import a; value = 1",
    )
    [output] = run_side_by_side(tmp_path, "python app.py", seed=seed, preempt=Preempt.CALLS | Preempt.CODE)
    assert output.count("1") == 4


def test_files_of_a_command_stay_on_its_host(tmp_path: Path) -> None:
    line = """python -c 'import os; open("new", "x").close(); print(os.listdir())'"""
    assert run_side_by_side(tmp_path, line, line) == ["['new']"] * 2
    assert not list(tmp_path.iterdir())


# -- output and errors ------------------------------------------------------------------------------


def test_timeline_has_each_line_and_log_record_once(tmp_path: Path) -> None:
    write(tmp_path, app="import logging; print('ready'); logging.warning('slow')")

    async def test(world: SimulatedWorld) -> str:
        program = world.host("web", directory=tmp_path).start("python app.py")
        await program.wait()
        return program.stderr

    world = SimulatedWorld(1)
    assert world.run(test) == "WARNING:root:slow\n"
    notes = [(event.host, event.text) for event in world.timeline if isinstance(event, NoteEvent)]
    assert notes == [("web", "ready"), ("web", "warning: slow")]


def test_exit_status_comes_with_the_end_of_standard_error(tmp_path: Path) -> None:
    write(tmp_path, app="import argparse; argparse.ArgumentParser().parse_args()")
    with pytest.raises(ProgramExited, match=r"(?s)app.py exited with 2.*unrecognized arguments: --port"):
        run_side_by_side(tmp_path, "python app.py --port")


def starts_of_failing_service(directory: Path, statement: str, *, has_fault: bool) -> list[int]:
    write(directory, app=f"import time; print(round(time.monotonic())); {statement}")

    async def test(world: SimulatedWorld) -> list[int]:
        if has_fault:
            world.pause(world.host("db"))
        program = world.host("web", directory=directory).start("python app.py")
        await trio.sleep(10)
        times = list(map(json.loads, program.stdout.split()))
        return [moment - times[0] for moment in times]

    return SimulatedWorld(1).run(test)


@pytest.mark.costly
@pytest.mark.parametrize("statement", ["raise ConnectionError", "raise SystemExit(3)"])
def test_failing_command_restarts_only_after_a_fault(tmp_path: Path, statement: str) -> None:
    assert starts_of_failing_service(tmp_path, statement, has_fault=True) == [0, 1, 3, 7]
    with pytest.raises((ConnectionError, ProgramExited)):
        starts_of_failing_service(tmp_path, statement, has_fault=False)


def test_failed_assertion_of_a_command_fails_the_test_after_a_fault(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="invariant"):
        starts_of_failing_service(tmp_path, "assert False, 'invariant'", has_fault=True)


def test_command_reaches_the_cluster(tmp_path: Path) -> None:
    source = """
        import tercet
        with tercet.connect_sync() as db:
            db.put("greeting", "hello")
            print(db.get("greeting"))
    """
    write(tmp_path, app=source)
    assert run_side_by_side(tmp_path, "python app.py", members=1) == ["hello"]


@pytest.mark.costly
def test_calls_through_one_line_of_a_library_are_separate_sites_of_preemption(tmp_path: Path) -> None:
    library = tmp_path / "site-packages"
    library.mkdir()
    write(library, orm="import os\ndef execute(): os.stat('/data')")
    write(tmp_path, app="import orm\nfor _ in range(50): orm.execute()\norm.execute()")

    async def test(world: SimulatedWorld) -> None:
        host = world.host("web", env={"PYTHONPATH": str(library)}, directory=tmp_path)
        for program in [host.start("python app.py") for _ in range(2)]:
            await program.wait()

    sites: set[str] = set()
    for seed in range(8):
        world = SimulatedWorld(seed, preempt=Preempt.CALLS)
        world.run(test)
        sites.update(preemption.site for preemption in world._kernel.preemptor.fired)
    assert any(site.startswith("app.py:3:orm.py:2:") for site in sites), sites


def test_standard_descriptors_are_those_of_the_command(tmp_path: Path) -> None:
    source = """
        import fcntl, os, termios
        try:
            fcntl.ioctl(0, termios.TIOCGWINSZ, bytes(8))  # as Alembic does when it is imported
        except OSError as error:
            print(error.errno, os.read(0, 1), os.isatty(1))
        with open("/dev/stdout", "a") as file:
            file.write("log ")
        os.dup2(1, 2)
        os.write(2, b"error")
    """
    write(tmp_path, app=source)
    assert run_side_by_side(tmp_path, "python app.py") == ["25 b'' False\nlog error"]


def test_method_that_a_command_deletes_stays_for_the_others(tmp_path: Path) -> None:
    write(tmp_path, backport="from importlib.machinery import PathFinder; del PathFinder.find_distributions")
    write(
        tmp_path,
        user="import importlib.metadata, time; time.sleep(1); print(importlib.metadata.version('trio'))",
    )
    assert run_side_by_side(tmp_path, "python -m backport", "python -m user") == ["", trio.__version__]


def test_psutil_describes_the_processes_of_the_host(tmp_path: Path) -> None:
    pytest.importorskip("psutil")
    source = """
        import os, psutil, subprocess, sys
        child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(9)"])
        own = psutil.Process()
        print(own.cmdline(), own.memory_info().rss >> 20, own.cpu_affinity(), psutil.virtual_memory().percent)
        [found] = own.children()
        print(psutil.pids() == [os.getpid(), child.pid], found.ppid() == os.getpid(), psutil.cpu_count())
        found.kill()
        print(child.wait(), found.is_running())
    """
    write(tmp_path, app=source)
    [output] = run_side_by_side(tmp_path, "python app.py")
    assert output.splitlines() == ["['python', 'app.py'] 64 [0, 1, 2, 3] 50.0", "True True 4", "-9 False"]


def test_power_cut_empties_shared_memory(tmp_path: Path) -> None:
    source = """
        import os, time
        print(os.listdir("/dev/shm"))
        open("/dev/shm/heartbeat", "w").close()
        os.sync()
        time.sleep(2)
    """
    write(tmp_path, app=source)

    async def test(world: SimulatedWorld) -> str:
        program = world.host("web", directory=tmp_path).start("python app.py")
        await trio.sleep(1)
        world.crash("web").heal()
        return await program.wait()

    assert SimulatedWorld(1).run(test) == "[]\n[]\n"


def test_cached_password_hashes_are_those_of_hashlib(tmp_path: Path) -> None:
    source = """
        import hashlib
        for salt in (b"a", b"b", b"a", bytearray(b"b")):
            print(hashlib.pbkdf2_hmac("sha256", b"secret", salt, 10).hex())
            print(hashlib.scrypt(b"secret", salt=salt, n=4, r=1, p=1, dklen=8).hex())
    """
    write(tmp_path, app=source)
    real = subprocess.check_output([sys.executable, "app.py"], cwd=tmp_path, text=True)
    assert run_side_by_side(tmp_path, "python app.py") == [real.strip()]


def test_commands_find_packages_after_the_backport_of_importlib_metadata_is_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The backport removes this method, and adds its own finder to ``sys.meta_path``."""
    monkeypatch.delattr(PathFinder, "find_distributions", raising=False)
    write(
        tmp_path,
        remover="from importlib.machinery import PathFinder; del PathFinder.find_distributions",
        reader="import importlib.metadata, time; time.sleep(1); print(importlib.metadata.version('trio'))",
    )
    assert run_side_by_side(tmp_path, "python remover.py", "python reader.py") == ["", trio.__version__]
