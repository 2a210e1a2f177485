"""macOS and Windows, as far as Linux can check them; see docs/reference/platforms.md.

The type stubs of mypy declare which names each platform has. A static check keeps the others out of
all modules but ``net/common/portable.py``. The other tests run programs with that module's fallbacks forced.
"""

from __future__ import annotations

import ast
import errno
import fcntl
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import mypy
import pytest

import tercet
from tercet.net.common import portable

from tests.support.e2e.launcher import Launcher, port  # noqa: F401
from tests.support.e2e.processes import wait_until
from tests.support.paths import ROOT, SUPPORT

pytestmark = pytest.mark.costly

STUBS = Path(mypy.__file__).parent / "typeshed" / "stdlib"
MODULES = {
    "os": ["os/__init__"], "socket": ["socket", "_socket"], "signal": ["signal"], "select": ["select"],
    "errno": ["errno"], "time": ["time"], "mmap": ["mmap"], "selectors": ["selectors"],
}  # fmt: skip
UNIX_MODULES = {
    "curses",
    "fcntl",
    "grp",
    "posix",
    "pty",
    "pwd",
    "readline",
    "resource",
    "syslog",
    "termios",
    "tty",
}
#: Names that Windows lacks although the stubs declare them, or that work differently there.
NOT_ON_WINDOWS = {"trio.lowlevel.FdStream", "trio.open_unix_socket", "select.select", "os.open"}
#: Modules that manage processes. They run only after ``require_unix``, but Windows imports them.
UNIX_ONLY = (
    "net/cli/cluster/", "net/real/user_code.py", "net/real/watchdog.py",
    "jepsen_like/real/", "jepsen_like/testing/local_cluster.py",
    "sim/applications/forked_runs/fork_server.py", "sim/applications/commands/subprocesses.py",
)  # fmt: skip
#: These use ``os.open`` for text, where newline translation is harmless.
ALLOWED = {
    "jepsen_like/check_command.py: os.open",
    "net/cli/ctl/main.py: os.open",
    "net/telemetry/log_rotation.py: os.open",
    "net/tls/commands.py: os.open",
}
#: These simulate calls that no program can make on Windows, such as ``sendfile`` and ``waitid``.
ALLOWED |= {
    *(
        f"sim/host_os/stand_ins.py: os.{name}"
        for name in ("wait4", "PRIO_PROCESS", "getpriority", "setpriority")
    ),
    *(
        f"sim/host_os/process/limits.py: {name}"
        for name in ("os.geteuid", "os.getgid", "os.getuid", "resource")
    ),
    "sim/host_os/process/family.py: os.getuid",
    "sim/host_os/process/family.py: os.waitid_result",
    "sim/host_os/io/descriptors.py: os.pread",
    "sim/host_os/fs/metadata.py: os.pathconf_names",
    *(f"sim/host_os/process/signals.py: signal.SIG_{how}" for how in ("BLOCK", "UNBLOCK", "SETMASK")),
}
#: These name a file of a simulated host, or tolerate its absence.
ALLOWED |= {
    "net/real/cgroup.py: /proc",
    "sim/applications/commands/output.py: os.open",
    "sim/host_os/fs/procfs.py: /proc",
    "sim/host_os/native_threads.py: /proc",
    "sim/host_os/native_threads.py: os.open",
    "sim/applications/forked_runs/fork_server.py: /proc",
}
#: The watchdog creates a timer only on Linux.
ALLOWED |= {"net/real/watchdog.py: time.pthread_getcpuclockid"}
#: Only the fork server makes these calls, and it does not start on Windows.
ALLOWED |= {"sim/applications/runner.py: os.open", "sim/applications/runner.py: os.pwrite"}
#: Simulated servers raise an error on other systems before these modules run.
ALLOWED |= {
    f"sim/applications/servers/{module}.py: {name}"
    for module, names in {
        "import_table": "mmap.PROT_READ mmap.PROT_WRITE os.RTLD_NOLOAD",
        "libpq": "os.O_NONBLOCK socket.SOCK_NONBLOCK",
        "lockstep": "/proc os.open select.POLLIN select.poll",
        "storage": "/proc os.chown os.geteuid os.open",
    }.items()
    for name in names.split()
}
#: The seccomp barrier is installed, and the scheduling policy is changed, only on Linux.
ALLOWED |= {
    f"sim/host_os/isolation/{module}.py: {name}"
    for module, names in {
        "barrier": "/proc os.fork os.open os.sysconf os.uname select.POLLIN select.poll",
        "loop_thread": "os.SCHED_BATCH os.SCHED_OTHER os.sched_getscheduler os.sched_param "
        "os.sched_setscheduler",
        "supervisor": "/proc fcntl mmap.PROT_WRITE os.fork os.pread os.uname select.POLLIN select.poll "
        "socket.recv_fds",
    }.items()
    for name in names.split()
}


def declared(body: list[ast.stmt], platform: str) -> Iterator[str]:
    """Yield the names that a stub declares for a platform."""
    system = {"sys": SimpleNamespace(platform=platform, version_info=sys.version_info)}
    for node in body:
        match node:
            case ast.If():
                yield from declared(
                    node.body if eval(ast.unparse(node.test), system) else node.orelse, platform
                )
            case (
                ast.FunctionDef(name=name) | ast.ClassDef(name=name) | ast.AnnAssign(target=ast.Name(id=name))
            ):
                yield name
            case ast.Assign(targets=[ast.Name(id=name)]):
                yield name
            case ast.ImportFrom(names=names):
                yield from (alias.asname for alias in names if alias.asname)


@cache
def missing_on(platform: str) -> frozenset[str]:
    """Return the modules and attributes that Linux has and ``platform`` lacks."""
    names = set(UNIX_MODULES) if platform == "win32" else {"resource.prlimit"}
    for module, stubs in MODULES.items():
        body = [node for stub in stubs for node in ast.parse((STUBS / f"{stub}.pyi").read_text()).body]
        names |= {f"{module}.{name}" for name in {*declared(body, "linux")} - {*declared(body, platform)}}
    return frozenset(names)


def needs_encoding(call: ast.Call) -> bool:
    """Return whether a call reads or writes a text file in the locale's encoding."""
    if any(keyword.arg == "encoding" for keyword in call.keywords):
        return False
    match call.func, call.args:
        case (ast.Attribute(attr="read_text"), []) | (ast.Attribute(attr="write_text"), [_]):
            return True
        case (ast.Name(id="open"), [_, ast.Constant(value=str(mode)), *_]) | (
            ast.Attribute(attr="open"), [ast.Constant(value="r" | "w" | "a" as mode)]
        ):  # fmt: skip
            return "b" not in mode
        case ast.Name(id="open"), [_]:
            return True
    return False


def uses(node: ast.AST) -> list[str]:
    """Return the qualified names, or other platform-specific things, that a node uses."""
    match node:
        case ast.Import(names=names):
            return [alias.name for alias in names]
        case ast.ImportFrom(module=str(module), names=names, level=0):
            return [module, *(f"{module}.{alias.name}" for alias in names)]
        case ast.Attribute(value=ast.Name(id=module), attr=name):
            return [f"{module}.{name}"]
        case ast.Attribute(value=ast.Attribute(value=ast.Name(id="trio"))):
            return [ast.unparse(node).replace("trio.socket.", "socket.")]
        case ast.Constant(value=str(text)) if text.startswith("/proc/") or text == "/proc":
            return ["/proc"]
        case ast.Call(args=[ast.Constant(value="fork" | "forkserver")]):
            return ["fork"]
        case ast.Call() if needs_encoding(node):
            return ["no encoding"]
    return []


def unguarded(source: str, unix_only: bool = False) -> set[str]:
    """Return a module's non-portable uses. With ``unix_only``, function bodies may use what macOS has."""
    nodes = list(ast.walk(ast.parse(source)))
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    exempt = {node for one in functions if unix_only for line in one.body for node in ast.walk(line)}
    linux = missing_on("darwin") | {"/proc", "no encoding"} | (set() if "can_fork()" in source else {"fork"})
    unix = linux | missing_on("win32") | NOT_ON_WINDOWS
    return {name for node in nodes for name in uses(node) if name in (linux if node in exempt else unix)}


def test_only_the_portable_module_uses_platform_specific_names() -> None:
    found = set()
    for package in ("core", "net", "sim", "jepsen_like", "reports", "src/tercet"):
        for path in (ROOT / package).glob("*.py" if package == "src/tercet" else "**/*.py"):
            name = path.relative_to(ROOT).as_posix()
            if name != "net/common/portable.py" and not name.endswith("_pb2.py"):
                found |= {f"{name}: {use}" for use in unguarded(path.read_text(), name.startswith(UNIX_ONLY))}
    assert sorted(found - ALLOWED) == []


@pytest.mark.parametrize(
    "source",
    [
        "import fcntl", "from os import pread", "socket.TCP_KEEPIDLE", "trio.socket.AF_UNIX", "errno.ENONET",
        "def kill(number=signal.SIGKILL): ...", "def sync(): os.fdatasync(1)", "f'/proc/{pid}/stat'",
        "get_context('fork')", "path.read_text()", "open(path, 'w')", "trio.lowlevel.FdStream(0)",
    ],
)  # fmt: skip
def test_static_check_detects_an_unguarded_use(source: str) -> None:
    assert unguarded(source, unix_only=True)


def pretend(platform: str, monkeypatch: pytest.MonkeyPatch, directory: Path) -> None:
    """Force the fallbacks of ``platform`` in child processes."""
    settings = {
        "platform": platform,
        "missing": sorted(missing_on(platform)),
        "syncs": str(directory / "syncs"),
    }
    monkeypatch.setenv("OTHER_PLATFORM", json.dumps(settings))
    monkeypatch.setenv("PYTHONPATH", str(SUPPORT / "e2e" / "other_platform"), prepend=os.pathsep)
    if platform == "win32":
        monkeypatch.setenv("PYTHONIOENCODING", "cp1252")


def run(directory: Path, program: str, *arguments: str, status: int = 0) -> str:
    command = [sys.executable, "-m", program, *arguments]
    done = subprocess.run(command, cwd=directory, capture_output=True, encoding="utf-8", timeout=300)
    assert (done.returncode, "Traceback" in done.stderr) == (status, False), done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.parametrize("platform", ["darwin", "win32"])
def test_pretending_hides_linux(platform: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    pretend(platform, monkeypatch, tmp_path)
    program = "from tercet.net.common.portable import *; print(HAS_EPOLL, open_files(), memory_usage())"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "False [] {}\n"


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("platform", "selection"),
    [
        ("darwin", "not simulated or tls"),
        ("win32", "real and not (backend or lock or member or unix or use)"),
    ],
)
def test_contract_tests_pass_with_the_fallbacks(
    platform: str, selection: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    pretend(platform, monkeypatch, tmp_path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_ADDOPTS", "-p pytest_trio.plugin -p xdist.plugin -p no:cacheprovider")
    with tempfile.TemporaryDirectory() as base:  # tmp_path is too long for the path of a Unix socket
        run(ROOT, "pytest", "-q", f"--basetemp={base}", "tests/contract", "-k", selection)


def test_cluster_with_macos_fallbacks_keeps_a_write_through_a_kill(
    port: int,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    pretend("darwin", monkeypatch, tmp_path)
    directory = tmp_path / ("longer-than-a-socket-path-" * 5)
    directory.mkdir()
    launcher = Launcher(directory, port)
    ctl = ("tercet.net.cli.ctl", "--command-timeout=60s", f"--endpoints=127.0.0.1:{port}")
    try:
        wait_until(lambda: launcher.text, lambda: "Ctrl-C stops the cluster" in launcher.text)
        run(directory, *ctl, "put", "greeting", "hello")
        run(directory, "tercet", "cluster", "kill", "n1")
        run(directory, "tercet", "cluster", "start", "n1")
        assert run(directory, *ctl, "get", "greeting") == "greeting\nhello\n"
    finally:
        assert launcher.stop() == 0
    synced = {Path(line) for line in (tmp_path / "syncs").read_text().splitlines()}
    logs = {path for path in synced if path.suffix == ".wal"}
    assert len({path.parent for path in logs} & synced) == 3  # each member's WAL file and its directory


def test_client_tools_work_with_windows_fallbacks(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    with tercet.LocalCluster(members=1) as cluster:
        pretend("win32", monkeypatch, tmp_path)
        ctl = ("tercet.net.cli.ctl", "--command-timeout=60s", f"--endpoints={cluster.endpoints}")
        assert run(tmp_path, *ctl, "lock", "jobs", "echo", "locked") == "locked\n"
        run(tmp_path, *ctl, "snapshot", "save", "copy.db")
    run(tmp_path, *ctl, "snapshot", "restore", "copy.db")
    assert "use WSL" in run(tmp_path, *ctl, "defrag", "--data-dir", "default.etcd", status=1)


@pytest.mark.parametrize(
    ("arguments", "status", "expected"),
    [
        ("--name n1", 1, "use WSL"),
        ("cluster", 2, "use WSL"),
        ("lesson list --language zh", 0, "选举"),
        ("explore --schedules 3 --jobs 2", 0, "3 schedules"),
    ],
)
def test_commands_with_windows_fallbacks(
    arguments: str, status: int, expected: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    pretend("win32", monkeypatch, tmp_path)
    assert expected in run(tmp_path, "tercet", *arguments.split(), status=status)
    assert list(tmp_path.iterdir()) == []


def test_full_fsync_falls_back_only_if_it_is_unsupported(monkeypatch: pytest.MonkeyPatch) -> None:
    codes, synced = [errno.EIO, errno.ENOTSUP], []

    def fail(descriptor: int, command: int) -> None:
        raise OSError(codes.pop(0), "F_FULLFSYNC failed")

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", fail)
    monkeypatch.setattr(os, "fsync", synced.append)
    with pytest.raises(OSError, match="F_FULLFSYNC failed"):
        portable.sync_data(7)
    portable.sync_data(8)
    assert synced == [8]


SIMULATED_PROGRAM = """import pathlib, tercet
def program():
    pathlib.Path("state").write_text("saved", encoding="ascii")
    return pathlib.Path("state").read_text(encoding="ascii")
async def main(world):
    return await world.host("a").run(program)
print(tercet.SimulatedWorld(0).run(main))
"""


def test_simulated_host_has_files_on_macos(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    pretend("darwin", monkeypatch, tmp_path)
    (tmp_path / "program.py").write_text(SIMULATED_PROGRAM)
    assert run(tmp_path, "program") == "saved\n"
