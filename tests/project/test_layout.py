"""Architecture checks: directory layout, packaging, import rules and the I/O restrictions on drivers."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import tomllib
from graphlib import TopologicalSorter
from pathlib import Path

import grimp
import pytest

from tests.support.paths import ROOT
from tests.support.project.sources import PACKAGES, project_files, python_files

#: Modules in net that are process entry points or implement the real I/O interfaces.
NOT_DRIVERS = {
    "net/real/world.py",
    "net/real/backend.py",
    "net/real/datagram.py",
    "net/real/disk.py",
    "net/real/exec_check.py",
    "net/real/io_waker.py",
    "net/real/launch.py",
    "net/real/log_file.py",
    "net/real/own_user.py",
    "net/real/part_file.py",
    "net/real/pipes.py",
    "net/real/poller.py",
    "net/real/spans.py",
    "net/common/descriptors.py",
    "net/common/masked_streams.py",  # only the tools use it
    "net/common/portable.py",
    "net/common/system_clock.py",
    "net/client/bridges/asyncio_bridge.py",
    "net/client/bridges/asyncio_cancellation.py",
    "net/client/bridges/asyncio_loop.py",
    "net/client/bridges/asyncio_turns.py",
    "net/client/bridges/blocking_bridge.py",
    "net/client/bridges/bridge.py",
    "net/client/bridges/trio_thread.py",
    "net/client/holding/fencing.py",  # it needs the real process ID to detect a fork
    "net/client/rpc/lifetime.py",  # likewise
    "net/client/web/lifespan.py",  # these three stop the program's own process
    "net/client/web/web_server.py",
    "net/client/web/web_worker.py",
    "net/real/client_world.py",
    "net/real/bind_errors.py",
    "net/real/thread_pool.py",
    "net/real/user_code.py",
    "net/real/watchdog.py",
    "net/tls/authority.py",
    "net/tls/load_pem.py",
    "net/tls/commands.py",
    "net/common/user_files.py",  # for the tools, and for what a member reads before a World exists
    "net/cli/process.py",
    "net/common/command_hints.py",
    "net/server/failpoints.py",
    "net/telemetry/runtime_metrics.py",
    "net/proxies/commands.py",
    "net/proxies/grpc/command.py",
    "net/config/config_file.py",
    "net/telemetry/log.py",
    "net/telemetry/log_outputs.py",
    "net/telemetry/log_queue.py",
    "net/telemetry/log_rotation.py",
}
#: Drivers must use their World instead of these modules.
FORBIDDEN_MODULES = {
    "asyncio", "datetime", "os", "secrets", "socket", "subprocess", "threading", "time", "uuid",
}  # fmt: skip
#: User state machines store these, so drivers may import them from ``datetime`` and ``uuid``.
VALUE_TYPES = {"UTC", "UUID", "date", "datetime", "time", "timedelta", "timezone", "tzinfo"}
FORBIDDEN_TRIO = re.compile(
    r"sleep|sleep_until|move_on_\w+|fail_\w+|current_time|open_\w*stream\w*|open_file|to_thread"
    r"|socket|run_process|serve_\w+|Path"
)


def project() -> dict[str, dict[str, dict[str, object]]]:
    return tomllib.loads((ROOT / "pyproject.toml").read_text())


def test_package_dirs_and_symlinks_point_to_the_root_directories() -> None:
    mapping = project()["tool"]["setuptools"]["package-dir"]
    assert mapping == {"tercet": "src/tercet", **{f"tercet.{name}": name for name in PACKAGES}}
    for name in PACKAGES:
        link = ROOT / "src" / "tercet" / name
        assert link.is_symlink()
        assert str(link.readlink()) == f"../../{name}"


def test_no_import_cycles() -> None:
    graph = grimp.build_graph("tercet", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    TopologicalSorter(imports).prepare()  # raises a CycleError that names the cycle


def test_root_directories_are_not_importable_as_top_level_packages(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", "import core"], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 1
    assert "ModuleNotFoundError" in done.stderr


@pytest.mark.costly
def test_every_module_has_a_docstring() -> None:
    paths = [path for package in PACKAGES for path in python_files(package)]
    assert [path for path in paths if ast.get_docstring(ast.parse(path.read_text())) is None] == []


def _direct_host_access(path: Path) -> list[str]:
    """Return the operating system facilities that a driver uses without going through its World."""
    found = []
    for node in ast.walk(ast.parse(path.read_text())):
        match node:
            case ast.Import(names=names):
                found += [a.name for a in names if a.name.split(".")[0] in FORBIDDEN_MODULES]
            case ast.ImportFrom(module="datetime" | "uuid", names=names):
                found += [one.name for one in names if one.name not in VALUE_TYPES]
            case ast.Attribute(value=ast.Name(id="datetime" | "date"), attr="now" | "utcnow" | "today"):
                found.append(ast.unparse(node))
            case ast.ImportFrom(module=str(module), level=0) if module.split(".")[0] in FORBIDDEN_MODULES:
                found.append(module)
            case ast.alias(name="__version__") if path != ROOT / "net" / "world.py":
                found.append("__version__ instead of World.build")
            case ast.Attribute(value=ast.Name(id="trio"), attr=attr) if FORBIDDEN_TRIO.fullmatch(attr):
                found.append(f"trio.{attr}")
            case ast.Call(func=ast.Name(id="open")):
                found.append("open()")
    return [f"{path.relative_to(ROOT)}: {name}" for name in found]


def test_drivers_access_the_host_only_through_their_world() -> None:
    violations = []
    for path in python_files("net"):
        relative = str(path.relative_to(ROOT))
        if relative not in NOT_DRIVERS and not relative.startswith(
            ("net/cli/ctl/", "net/cli/ctl_v2/", "net/cli/cluster/")
        ):
            violations += _direct_host_access(path)
    assert violations == []


@pytest.mark.parametrize(
    "text",
    [
        "import time",
        "import trio\ntrio.sleep(1)",
        "from socket import socket",
        "open('x')",
        "from uuid import uuid4",
        "datetime.now()",
        "from tercet.core import __version__",
    ],
)
def test_driver_check_detects_direct_host_access(
    text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.modules[__name__], "ROOT", tmp_path)
    (tmp_path / "driver.py").write_text(text)
    assert _direct_host_access(tmp_path / "driver.py")


def test_only_known_modules_use_trio_internals() -> None:
    private = re.compile(r"_ALLOW_DETERMINISTIC_SCHEDULING|trio\._core")
    users = [
        str(path.relative_to(ROOT))
        for package in PACKAGES
        for path in python_files(package)
        if private.search(path.read_text())
    ]
    assert users == [
        "net/real/client_world.py",
        "sim/engine/fast_scheduler.py",
        "sim/engine/origins.py",
        "sim/engine/seeds.py",
        "sim/testbed/trio_clocks.py",
    ]


#: A package that runs the simulation or the test, or one of its modules.
INFRASTRUCTURE_MODULE = re.compile(
    r"(tercet|trio|outcome|_pytest|hypothesis|coverage|importlib\._bootstrap\w*|_frozen_importlib\w*)(\.[\w.]*)?"
)


def _classifies_modules(source: str) -> bool:
    """Return whether code has its own list of infrastructure modules, or its own test for installed code."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Constant(value="site-packages" | "dist-packages"):
                return True
            case ast.Tuple(elts=items) | ast.Set(elts=items) | ast.List(elts=items):
                pass
            case ast.Call(func=ast.Attribute(attr="startswith"), args=items):
                pass
            case _:
                continue
        if all(isinstance(item, ast.Constant | ast.Starred | ast.Name) for item in items):
            names = [str(item.value) for item in items if isinstance(item, ast.Constant)]
            if any(map(INFRASTRUCTURE_MODULE.fullmatch, names)):
                return True
    return False


@pytest.mark.costly
def test_one_module_tells_whose_code_a_frame_runs() -> None:
    """Separate lists drift apart. Call a function of ``sim.engine.origins``, or add one there."""
    packages = (
        "sim/engine",
        "sim/host_os",
        "sim/applications",
        "sim/search",
        "sim/testbed",
        "jepsen_like/testing",
    )
    paths = [path for package in packages for path in python_files(package)]
    assert [str(path.relative_to(ROOT)) for path in paths if _classifies_modules(path.read_text())] == [
        "sim/engine/origins.py",
        "sim/applications/commands/sharing.py",  # the packages that commands share; not about frames
    ]


@pytest.mark.parametrize(
    "source",
    ['HIDDEN = ("trio.", "contextlib")', 'name.startswith("tercet.sim.")', '"site-packages" in file'],
)
def test_a_new_list_of_modules_is_detected(source: str) -> None:
    assert _classifies_modules(source)


def _calls_simulated_cluster(path: Path) -> bool:
    """Return whether a module constructs ``sim.cluster.Cluster``, and not another class of that name."""
    text = path.read_text()
    if not re.search(r"\bCluster\(", text):
        return False
    modules = (
        r"tercet\.sim\.cluster|\.+cluster" if path.is_relative_to(ROOT / "sim") else r"tercet\.sim\.cluster"
    )
    return bool(re.search(rf"from (?:{modules}) import [^\n]*\bCluster\b", text))


def test_only_the_simulation_constructs_a_simulated_cluster() -> None:
    """``Simulation`` attaches the checkers, so any other cluster would run unchecked."""
    paths = [path for package in (*PACKAGES, "examples", "tests") for path in python_files(package)]
    assert [path for path in paths if _calls_simulated_cluster(path)] == [ROOT / "sim" / "simulation.py"]


def test_no_file_contains_a_host_specific_path() -> None:
    pattern = re.compile(r"(?<![\w.])/(?:wor" + r"k|far" + r"m|roo" + r"t|home/[a-z]+)/")
    paths = [path for path in project_files() if path.suffix not in {".png", ".ico"}]
    assert [path for path in paths if pattern.search(path.read_text(errors="replace"))] == []


def test_every_task_in_net_belongs_to_a_nursery() -> None:
    assert [path.name for path in python_files("net") if "spawn_system_task" in path.read_text()] == []


@pytest.mark.parametrize("package", PACKAGES)
def test_package_docstring_repeats_its_layers_contract(package: str) -> None:
    contracts = project()["tool"]["importlinter"]["contracts"]
    (layers,) = (one["layers"] for one in contracts if one.get("containers") == [f"tercet.{package}"])
    docstring = ast.get_docstring(ast.parse((ROOT / package / "__init__.py").read_text()))
    rows = docstring.partition("::")[2].strip().splitlines()
    assert [row.split() for row in rows] == [row.split(" | ") for row in layers]


def test_docstring_of_the_state_machines_repeats_their_layers_contract() -> None:
    contracts = project()["tool"]["importlinter"]["contracts"]
    (layers,) = (one["layers"] for one in contracts if one.get("containers") == ["tercet.net.statemachine"])
    table = (ROOT / "net/statemachine/__init__.py").read_text().partition("::\n\n")[2].partition("\n\n")[0]
    names = [row.strip().partition("   ")[0].split() for row in table.splitlines()]
    assert names == [row.split(" | ") for row in layers]


def test_map_of_net_lists_its_few_entries_in_the_order_of_their_layers() -> None:
    contracts = project()["tool"]["importlinter"]["contracts"]
    (layers,) = (one["layers"] for one in contracts if one.get("containers") == ["tercet.net"])
    depths = {name: depth for depth, row in enumerate(layers) for name in row.split(" | ")}
    listed = re.findall(r"^\| `(\w+)(?:/|\.py)` \|", (ROOT / "net/README.md").read_text(), re.MULTILINE)
    assert sorted(listed) == sorted(depths)
    assert listed == sorted(listed, key=depths.__getitem__)
    assert len(listed) <= 21, "put a new module into one of the packages"


def test_no_public_callback_in_net_starts_as_a_placeholder() -> None:
    """A callback is an argument of its constructor, so that a forgotten one is a type error."""
    placeholder = re.compile(r"self\.[a-z]\w*(: Callable.*)? = (lambda\b|_ignore|dict$)")
    lines = [
        f"{path.relative_to(ROOT)}: {line.strip()}"
        for path in python_files("net")
        for line in path.read_text().splitlines()
        if placeholder.search(line)
    ]
    assert lines == []
