"""Tools that only run other programs: test suites with their own environment, and chores.

Each first asks make for the software that it needs (``install.mk``). The environment variables ``VENV``,
``WORKERS`` and ``TEST_TIMEOUT`` mean the same as in the Makefile.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

import click

from .programs import VENV, Arguments, make, run, run_pytest
from tests.support.paths import ROOT, TOOLS

_BIN: Final = ROOT / VENV / "bin"
_PARALLEL: Final = f"-n {os.environ.get('WORKERS', '4')} --dist loadgroup --no-loadscope-reorder"
_PUBLISHED: Final = "tests/sim/host_os/published"
_SERVERS: Final = "tests/sim/applications/servers"
_BLOCKS: Final = "tests/net/client/blocks"
_NEW_PYTHON_TESTS: Final = (
    "tests/sim/host_os/test_public_names.py tests/sim/host_os/test_new_python.py"
    " tests/sim/host_os/differential tests/net/statemachine/classes/test_class_checks.py"
    " tests/net/values/test_hints.py"
    " tests/sim/host_os/test_finalizers.py::test_objects_that_outlive_the_run_change_no_real_file"
)
_PACKAGE_TESTS: Final = ("servers", "clusters", "storage", "survey", "files", "locks")
_APPLICATION_TESTS: Final = ("web_applications", "task_queues", "django_bugs")
_INSTALLERS: Final = {"all": "software", "debian": "debian", "etcd": "etcd-tools"}

suites = click.Group(help="Install and run a test suite")
chores = click.Group(help="Maintain the checkout")


def _pip_install(venv: str, *arguments: str) -> None:
    run(f"{venv}/bin/python", "-m", "pip", "install", "--quiet", "--disable-pip-version-check", *arguments)


def _install_packages(name: str) -> str:
    """Install a set of published packages, and return their directory."""
    make(f"{VENV}/{name}/.installed")
    return str(ROOT / VENV / name / "site-packages")


def _install_or_skip(directory: str, installer: str) -> bool:
    """Install software. Return False if its installer is missing. As for a test, that fails only in CI."""
    make(f"{directory}/.installed")
    if (ROOT / directory / ".installed").exists():
        return True
    if os.environ.get("CI") == "true":
        raise click.ClickException(f"{installer} is not installed")
    click.echo(f"skipped: {installer} is not installed")
    return False


def _pytest_command(group: click.Group) -> Callable[[Callable[..., None]], click.Command]:
    """Return a decorator for a command that passes its unknown arguments on to pytest."""
    with_arguments = click.argument("arguments", nargs=-1, type=click.UNPROCESSED, metavar="[PYTEST_ARGS]...")
    as_command = group.command(context_settings={"ignore_unknown_options": True})
    return lambda function: as_command(with_arguments(function))


@_pytest_command(suites)
def test_nightly(arguments: Arguments) -> None:
    """The long searches, which CI does not run."""
    make("software", "nats", f"{VENV}/pgqueuer/.installed", f"{VENV}/peers/.installed")
    # A default search with members can take 5 CPU minutes, and a worker may get only half a core.
    timeout = os.environ.get("TEST_TIMEOUT", "1800")
    run_pytest(f"{_PARALLEL} --tier=nightly --timeout={timeout}", arguments)


@_pytest_command(suites)
def test_wheel(arguments: Arguments) -> None:
    """CI's tests on the installed wheel. It is built from the sdist, and both stay in dist."""
    make("dist")
    (wheel,) = (ROOT / "dist").glob("*.whl")
    _pip_install("build/wheel", "-c", "constraints.txt", f"{wheel}[dev]")
    run_pytest(f"{_PARALLEL} -o pythonpath=examples -m 'not nightly'", arguments, "build/wheel")


@_pytest_command(suites)
def test_windows(arguments: Arguments) -> None:
    """The wheel on Windows CPython under Wine. Needs micromamba and x86-64."""
    make("dist", f"{VENV}/windows/.installed")
    python = ROOT / VENV / "windows" / "python"
    run(python, "-m", "pip", "uninstall", "--quiet", "--yes", "tercet")
    run(python, "-m", "pip", "install", "--quiet", "--no-index", "--find-links=dist", "tercet[testing]")
    run_pytest("tests/tools/windows/checks.py", arguments, WINDOWS_PYTHON=str(python))


@_pytest_command(suites)
def test_unpinned(arguments: Arguments) -> None:
    """CI's tests with the newest allowed dependencies."""
    # The environment is new each time, because pip keeps an installed version that satisfies the range.
    run("rm", "-rf", "build/unpinned")
    make("PINS=--upgrade", "bytecode", "debian", "tools", venv="build/unpinned")
    run_pytest(f"{_PARALLEL} -m 'not nightly'", arguments, "build/unpinned")


@_pytest_command(suites)
def test_blocks(arguments: Arguments) -> None:
    """Cancel the client's blocks at every point, in every way. CI takes a sample of the ways."""
    make()
    run_pytest(f"-n 2 {_BLOCKS}", arguments, EVERY_POINT="1")


def _supported_pythons() -> list[str]:
    from tercet.sim.search.python_version import NEWEST_PYTHON  # on demand, as ``__main__`` explains

    return [f"python3.{minor}" for minor in range(11, NEWEST_PYTHON[1] + 1)]


@_pytest_command(suites)
def test_newest_python(arguments: Arguments) -> None:
    """Version-dependent tests on the newest Python. Needs micromamba."""
    venv = f"{VENV}/{_supported_pythons()[-1]}"
    if _install_or_skip(venv, "micromamba"):
        run_pytest(f"-n 2 --tier=basic {_BLOCKS}", arguments, venv)
        run_pytest(f"{_NEW_PYTHON_TESTS} -k 'new_python or not differential'", arguments, venv)


@_pytest_command(suites)
@click.option("--python", "pythons", multiple=True, help="An interpreter, such as python3.12; repeatable.")
def test_pythons(pythons: tuple[str, ...], arguments: Arguments) -> None:
    """Members and simulated hosts on each Python. Needs micromamba for those that are not on PATH."""
    results = {}
    for python in pythons or _supported_pythons():
        try:
            _test_on(python, arguments)
            results[python] = "passed"
        except click.ClickException as error:
            results[python] = f"FAILED: {error.message}"
    for python, result in results.items():
        click.echo(f"{python}: {result}")
    sys.exit(0 if set(results.values()) == {"passed"} else 1)


def _test_on(python: str, arguments: Arguments) -> None:
    venv = f"build/{Path(python).name}"
    if not shutil.which(python) or subprocess.call(
        [python, "-c", "import ensurepip"], stderr=subprocess.DEVNULL
    ):
        python = f".tools/{python}/bin/python"
        make(python)
    make(f"PYTHON={python}", venv=venv)
    run_pytest(f"-n 2 {_BLOCKS}", arguments, venv, EVERY_POINT="1")
    run_pytest(f"{_PARALLEL} --tier=basic tests/core tests/net", arguments, venv)
    run_pytest(f"{_PARALLEL} tests/sim/host_os tests/sim/applications", arguments, venv)
    run_pytest("tests/e2e/recovery/test_crash.py", arguments, venv)


@_pytest_command(suites)
@click.option("--only", multiple=True, type=click.Choice(_PACKAGE_TESTS), default=_PACKAGE_TESTS)
def simulate_packages(only: tuple[str, ...], arguments: Arguments) -> None:
    """Published packages in the simulator."""
    # These packages configure logging when they are imported, so they get their own process.
    files = " ".join(f"{_PUBLISHED}/{name}.py" for name in only)
    run_pytest(
        f"-n 2 -W default {files}", arguments, PYTHONHASHSEED="0", PYTHONPATH=_install_packages("published")
    )


@_pytest_command(suites)
@click.option("--only", multiple=True, type=click.Choice(_APPLICATION_TESTS), default=_APPLICATION_TESTS)
def simulate_applications(only: tuple[str, ...], arguments: Arguments) -> None:
    """Published applications in the simulator. Needs PostgreSQL, Redis and a C compiler."""
    files = " ".join(f"{_PUBLISHED}/{name}.py" for name in only)
    run_pytest(
        f"-W default {files}", arguments, PYTHONHASHSEED="0", PYTHONPATH=_install_packages("applications")
    )


@_pytest_command(suites)
def simulate_drivers(arguments: Arguments) -> None:
    """Drivers of PostgreSQL and Redis in the simulator. Needs both servers and a C compiler."""
    _test_drivers(arguments)


def _test_drivers(arguments: Arguments, **variables: str) -> None:
    run_pytest(f"{_SERVERS}/drivers.py", arguments, PYTHONPATH=_install_packages("applications"), **variables)


@_pytest_command(suites)
@click.option("--newest", is_flag=True, help="Use and test conda-forge's newest servers; needs micromamba.")
def simulate_servers(newest: bool, arguments: Arguments) -> None:
    """The drivers, and also psycopg in pure Python. That implementation uses the system's libpq."""
    if newest:
        make(".tools/servers/bin/postgres")
        os.environ["PATH"] = f"{TOOLS}/servers/bin:{os.environ['PATH']}"
        run_pytest(_SERVERS, arguments)
    _test_drivers(arguments)
    _test_drivers(("-k", "not (psycopg2 or pg8000 or redis or faults)", *arguments), PSYCOPG_IMPL="python")


@_pytest_command(suites)
def client_matrix(arguments: Arguments) -> None:
    """The client and revert against etcd 3.4 to 3.7. Needs Go 1.26 or later."""
    make("debian", ".tools/bin/etcd35", ".tools/bin/etcd36", ".tools/bin/etcd37")
    run_pytest("-rs tests/e2e/clients/test_client_library.py tests/e2e/commands/test_revert.py", arguments)


@_pytest_command(suites)
def discovery_acceptance(arguments: Arguments) -> None:
    """DNS with nginx, in outages, and against CoreDNS. Takes 15 minutes; needs micromamba and Go."""
    make("debian", ".tools/bin/etcd37", ".tools/discovery/bin/coredns")
    files = "tests/e2e/proxies/discovery_acceptance.py tests/net/proxies/dns/test_simulated.py"
    run_pytest(f"-s --timeout=0 {files}", arguments, DISCOVERY_SEEDS="20")


@_pytest_command(suites)
def lab_grading(arguments: Arguments) -> None:
    """Grade 100 lab submissions in three orders. Takes 4 CPU minutes."""
    make()
    run_pytest("--timeout=0 tests/reports/lab/test_grader.py -k 100_submissions", arguments, LAB_GRADING="1")


@suites.command(add_help_option=False, context_settings={"ignore_unknown_options": True})
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def upstream(arguments: Arguments) -> None:
    """etcd's and Kubernetes' own tests against Tercet."""
    if "--help" not in arguments:
        make("debian", "etcd-tools")
    # The script has its own exit statuses, and stops its tests after Ctrl-C.
    os.execv(sys.executable, [sys.executable, str(ROOT / "tests/upstream/suite.py"), *arguments])


@suites.command()
def statefulset() -> None:
    """Execute docs/statefulset.md on real kubelets. Needs root and micromamba; takes 20 minutes."""
    make(".tools/kubernetes/bin/coredns")
    path = f"{_BIN}:{os.environ['PATH']}"
    run("python", "-m", "tests.kubernetes.run_statefulset", "build/statefulset", PATH=path)


@suites.command()
def kubernetes() -> None:
    """Execute docs/kubernetes.md. Needs micromamba, ip, user namespaces and Go 1.26 or later."""
    make(".tools/bin/etcd37", ".tools/kubernetes/bin/kubectl")
    unshare = ("unshare", "--map-root-user", "--net", "--pid", "--kill-child", "--mount-proc")
    path = f"{_BIN}:{TOOLS}/kubernetes/bin:{TOOLS}/bin:{os.environ['PATH']}"
    run(*unshare, "python", "tests/kubernetes/run_guide.py", "build/kubernetes", PATH=path)


@chores.command()
@click.argument("names", nargs=-1, type=click.Choice(list(_INSTALLERS)))
def install(names: tuple[str, ...]) -> None:
    """Install the software of `make test-extended`. Or only its Debian packages, or only etcd 3.7."""
    make(*(_INSTALLERS[name] for name in names or ["all"]))


@chores.command()
@click.option("--fix", is_flag=True, help="Format the scripts, and apply safe fixes.")
def lint_scripts(fix: bool) -> None:
    """Check the pages' JavaScript and the GitHub workflow. Needs npm and micromamba."""
    if _install_or_skip(".tools/biome", "npm"):
        options = ("check", "--write") if fix else ("ci", "--error-on-warnings")
        run(".tools/biome/node_modules/.bin/biome", *options)
    if _install_or_skip(".tools/actionlint", "micromamba"):
        run(".tools/actionlint/bin/actionlint", ".github/workflows/ci.yml")


@chores.command()
def pins() -> None:
    """Update constraints.txt to the newest allowed versions. Run it with Python 3.11."""
    run(sys.executable, "-m", "venv", "--clear", "build/pins")
    _pip_install("build/pins", "--no-compile", "--upgrade", "pip", "-e", ".[dev]")
    listing = "build/pins/bin/python -m pip list --format freeze --exclude-editable --exclude setuptools"
    versions = subprocess.check_output(listing.split(), cwd=ROOT, text=True)
    constraints = ROOT / "constraints.txt"
    comments = [line for line in constraints.read_text().splitlines() if line.startswith("#")]
    constraints.write_text("\n".join([*comments, versions]))
