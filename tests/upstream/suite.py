"""Run the test suites of etcd and Kubernetes against Tercet (``python -m tests.tools upstream``).

``build.sh`` compiles the suites from pinned Go modules. They start ``etcd``, ``etcdctl`` and ``etcdutl`` from
a directory, which here contains wrappers that ``exec`` the programs under test. Each test has its own
network, PID and mount namespaces, so parallel tests can use the same ports and paths, and no process leaks.
If the host allows no namespaces, ``--jobs`` has no effect.

Each result is saved when its test ends. ``expected.toml`` lists the expected failures, with reasons.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

import msgspec

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
TOOLS = ROOT / ".tools"
BUILT = TOOLS / "upstream"
ISOLATE = ("unshare", "--net", "--pid", "--kill-child", "--mount-proc")
#: Runs in the new namespaces. One test needs a default route, and some write to their working directory.
PREPARE = (
    "ip link set lo up && ip address add 192.0.2.1/32 dev lo && ip route add default dev lo src 192.0.2.1"
    ' && mount -t tmpfs tmpfs "$0" && cd "$0" && "$@"'
)
#: The robustness tests pass without these validations if they cannot read the log.
VALIDATIONS = ("Linearization success", "Watch validation success", "Serializable validation success")
EXAMPLES = """examples:
  python -m tests.tools upstream common e2e --run Auth
  python -m tests.tools upstream --resume
  python -m tests.tools upstream e2e --server etcd

The exit status is 1 if a result is unexpected, and 2 if the tests could not be run."""


class SetupError(Exception):
    """The tests cannot be run. The message names what is missing."""


@dataclass(frozen=True)
class Suite:
    """One Go package of tests: the target of ``build.sh`` that compiles it, and its path in that module."""

    target: str
    package: str
    #: Returns the names of the tests to run.
    tests: Callable[[Suite], list[str]]

    @property
    def binary(self) -> Path:
        return BUILT / self.target / f"{Path(self.package).name}.test"

    @property
    def directory(self) -> Path:
        return (BUILT / self.target / "source" / self.package).resolve()


def _all_tests(suite: Suite) -> list[str]:
    listed = subprocess.check_output([suite.binary, "-test.list", "^Test"], cwd=suite.directory, text=True)
    return re.findall(r"^Test\w+$", listed, re.MULTILINE)


def _v2_tests(suite: Suite) -> list[str]:
    return [name for name in _all_tests(suite) if "V2" in name]


def _scenarios(suite: Suite) -> list[str]:
    """Return the robustness scenarios. They are subtests, which ``-test.list`` omits."""
    names = re.findall(r'Name: +"(\w+)"', (suite.directory / "scenarios/scenarios.go").read_text())
    traffic = [name for name in names if "Traffic" in name]
    exploratory = [f"TestRobustnessExploratory/{name}/ClusterOfSize{n}" for name in traffic for n in (1, 3)]
    return exploratory + [f"TestRobustnessRegression/{name}" for name in names if name not in traffic]


SUITES = {
    "common": Suite("etcd", "common", _all_tests),
    "e2e": Suite("etcd", "e2e", _all_tests),
    "robustness": Suite("etcd", "robustness", _scenarios),
    "storage": Suite("kubernetes", "pkg/storage/etcd3", _all_tests),
    "cacher": Suite("kubernetes", "pkg/storage/cacher", _all_tests),
    "delegator": Suite("kubernetes", "pkg/storage/cacher/delegator", _all_tests),
    "factory": Suite("kubernetes", "pkg/storage/storagebackend/factory", _all_tests),
    "v2": Suite("v2", "e2e", _v2_tests),
}


class Outcome(msgspec.Struct, frozen=True):
    """The result of one run of a test."""

    verdict: str  # pass, fail, skip or timeout
    seconds: float
    failed: tuple[str, ...] = ()  # the innermost tests and subtests that failed


def build(target: str) -> None:
    """Run ``build.sh`` unless its output is newer than the glue code. Raises ``SetupError`` if it fails."""
    stamp, glue = BUILT / target / ".built", [HERE / "build.sh", *HERE.glob("*.go")]
    if stamp.exists() and all(path.stat().st_mtime <= stamp.stat().st_mtime for path in glue):
        return
    print(f"compiling {target} into {stamp.parent} ...", flush=True)
    if subprocess.run([HERE / "build.sh", target, BUILT], check=False).returncode:
        needs = "apt-get install golang-go golang-etcd-server-dev" if target == "v2" else "Go 1.26 or later"
        raise SetupError(f"could not compile {target}, which needs: {needs}")


def programs(suite: str, server: str, ctl: str) -> dict[str, list[str]]:
    """Return the command for each program that ``suite`` starts. ``server`` and ``ctl``: tercet or etcd."""
    ours = Path(sys.executable).parent
    if suite == "v2":
        found = {"etcd": ["/usr/bin/etcd"], "etcdctl": ["/usr/bin/etcdctl"]}
    else:
        found = {name: [f"{TOOLS}/bin/{name}37"] for name in ("etcdctl", "etcdutl")}
        found["etcd"] = [f"{BUILT}/control/etcd"]
    if server == "tercet":
        version = ["env", "ETCD_REPORTED_VERSION=3.4.23"] if suite == "v2" else []
        found["etcd"] = [*version, f"{ours}/tercet"]
    if ctl == "tercet":
        found |= {"etcdctl": [f"{ours}/tercetctl"], "etcdutl": [f"{ours}/tercetutl"]}
    for command in found.values():
        if not Path(command[-1]).exists():
            raise SetupError(f"{command[-1]} is missing; `python -m tests.tools install` installs it")
    return found | {"convert-wal": [sys.executable, f"{HERE}/convert_wal.py"]}


def run_test(suite: Suite, test: str, commands: dict[str, list[str]], log: Path, seconds: int) -> Outcome:
    """Run one test of a compiled suite for at most ``seconds``, and write its output to ``log``.

    A failed robustness test leaves its report in the directory of ``log``.
    """
    started = time.monotonic()
    with tempfile.TemporaryDirectory() as scratch, log.open("wb") as output:
        for name, command in commands.items():
            Path(scratch, name).write_text(_wrapper(name, *command))
            Path(scratch, name).chmod(0o755)
        pattern = "/".join(f"^{part}$" for part in test.split("/"))
        arguments = [suite.binary, "-test.v", f"-test.run={pattern}", f"-test.timeout={seconds}s"]
        if suite.target != "kubernetes":
            arguments.append(f"-bin-dir={scratch}")
        environment = os.environ | {
            "TMPDIR": scratch, "RESULTS_DIR": str(log.parent.resolve()), "SERVER_PROGRAM": f"{scratch}/etcd",
            "WAL_CONVERTER": f"{scratch}/convert-wal",
        }  # fmt: skip
        subprocess.run(
            [*_isolation(), suite.directory, *arguments] if _isolation() else arguments, cwd=suite.directory,
            env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output, check=False,
        )  # fmt: skip
    return read_outcome(test, log.read_text(errors="replace"), round(time.monotonic() - started, 1))


@cache
def _wrapper(name: str, *command: str) -> str:
    """Return a script that runs ``command``. The suites start thousands of processes, within deadlines."""
    lines = ["#!/bin/sh", "unset PYTHONDONTWRITEBYTECODE"]
    if name == "etcd":  # the framework queries the version before it starts each member
        version = subprocess.check_output([*command, "--version"], text=True)
        lines.append(f'[ "$*" = --version ] && exec printf %s {shlex.quote(version)}')
    return "\n".join([*lines, f'exec {shlex.join(command)} "$@"\n'])


@cache
def _isolation() -> tuple[str, ...]:
    """Return the prefix for DIRECTORY COMMAND..., or () if the host allows no namespaces."""
    for unshare in (ISOLATE, (*ISOLATE, "--map-root-user")):
        prefix = (*unshare, "sh", "-c", PREPARE)
        if shutil.which("unshare") and not subprocess.call(
            [*prefix, HERE, "true"], stderr=subprocess.DEVNULL
        ):
            return prefix
    return ()


def read_outcome(test: str, output: str, seconds: float) -> Outcome:
    """Parse the verbose output of a Go test. A test without a result line, as after a panic, has failed."""
    if "panic: test timed out" in output:
        return Outcome("timeout", seconds, (test,))
    results = {name: word for word, name in re.findall(r"--- (PASS|FAIL|SKIP): (\S+) \(", output)}
    failed = [name for name, word in results.items() if word == "FAIL"]
    if failed or test not in results:
        innermost = tuple(name for name in failed if not any(one.startswith(f"{name}/") for one in failed))
        return Outcome("fail", seconds, innermost or (test,))
    subtests = [word for name, word in results.items() if name.startswith(f"{test}/")]
    if results[test] == "SKIP" or set(subtests) == {"SKIP"}:
        return Outcome("skip", seconds)
    if test.startswith("TestRobustness") and not all(line in output for line in VALIDATIONS):
        return Outcome("fail", seconds, (test,))
    return Outcome("pass", seconds)


def expected_failures(suite: str, server: str, ctl: str) -> dict[str, str]:
    """Return the reason for each test or subtest of ``suite`` that may fail with these programs."""
    kinds = tomllib.loads((HERE / "expected.toml").read_text())
    del kinds["etcd-tools" if ctl == "tercet" else "tercet-tools"]
    if server == "etcd":
        kinds = {name: kind for name, kind in kinds.items() if name in ("fails-on-etcd", "tercet-tools")}
    return {name: reason for kind in kinds.values() for name, reason in kind.get(suite, {}).items()}


def classify(outcome: Outcome, reasons: dict[str, str]) -> str:
    """Return pass, skip, listed (every failed subtest has a reason), FAIL or TIMEOUT."""
    if not outcome.failed:
        return outcome.verdict
    listed = all(any(fnmatchcase(f"{name}/", f"{one}/*") for one in reasons) for name in outcome.failed)
    return "listed" if listed else outcome.verdict.upper()


def select_tests(suite: Suite, pattern: re.Pattern[str]) -> list[str]:
    """Return the tests whose names match. Raises ``SetupError`` if the suite has no tests at all."""
    names = suite.tests(suite)
    if not names:
        raise SetupError(f"found no tests in {suite.package}; if they have moved, adapt SUITES and build.sh")
    return [name for name in names if pattern.search(name)]


class Run:
    """The selected tests of one suite and their saved results: a JSON file, and a log per attempt."""

    def __init__(self, suite: str, options: argparse.Namespace) -> None:
        build(SUITES[suite].target)
        if options.server == "etcd" and suite != "v2":
            build("control")
        self.suite, self._options = suite, options
        self.tests = select_tests(SUITES[suite], options.run)
        self._commands = programs(suite, options.server, options.ctl)
        self._reasons = expected_failures(suite, options.server, options.ctl)
        self._directory = options.output / f"{options.server}-{options.ctl}ctl" / suite
        self._directory.mkdir(parents=True, exist_ok=True)
        if not options.resume:
            for test in self.tests:
                self._path(test, "json").unlink(missing_ok=True)

    def _path(self, test: str, suffix: str) -> Path:
        return self._directory / f"{test.replace('/', '_')}.{suffix}"

    def _attempts(self, test: str) -> list[Outcome]:
        path = self._path(test, "json")
        return msgspec.json.decode(path.read_bytes(), type=list[Outcome]) if path.exists() else []

    def status(self, test: str) -> str:
        """Return the class of the last attempt (see ``classify``), or MISSING. Upper case is unexpected."""
        attempts = self._attempts(test)
        if attempts:
            return classify(attempts[-1], self._reasons)
        return "listed" if test in self._reasons and not self._options.listed else "MISSING"

    def attempt(self, test: str) -> str:
        """Run ``test``, save its result and return a line that describes it."""
        attempts = self._attempts(test)
        log = self._path(test, f"{len(attempts) + 1}.log")
        outcome = run_test(SUITES[self.suite], test, self._commands, log, self._options.timeout)
        self._path(test, "tmp").write_bytes(msgspec.json.encode([*attempts, outcome]))
        self._path(test, "tmp").replace(self._path(test, "json"))
        status = self.status(test)
        return f"{status:7} {outcome.seconds:5.0f} s  {self.suite} {test}  {log if status.isupper() else ''}"

    def summarize(self) -> bool:
        """Print the totals and the notable tests. Return whether all results are as expected."""
        statuses = {test: self.status(test) for test in self.tests}
        counts = ", ".join(f"{n} {status}" for status, n in Counter(statuses.values()).most_common())
        print(f"{self.suite}: {len(self.tests)} tests: {counts}")
        for test, status in statuses.items():
            attempts = self._attempts(test)
            if status.isupper():
                print(f"  {status} {test}: {self._path(test, f'{len(attempts)}.log')}")
            elif status == "pass" and len(attempts) > 1:
                print(f"  passed only in attempt {len(attempts)}: {test}")
            elif status == "pass" and test in self._reasons:
                print(f"  passed, but is listed in expected.toml: {test}")
        return not any(status.isupper() for status in statuses.values())


def run_pending(runs: Iterable[Run], jobs: int) -> None:
    """Run each test that has no expected result yet, and print the progress."""
    pending = [(run, test) for run in runs for test in run.tests if run.status(test).isupper()]
    pool = ThreadPoolExecutor(jobs if _isolation() else 1)
    try:
        futures = [pool.submit(run.attempt, test) for run, test in pending]
        for number, future in enumerate(as_completed(futures), 1):
            print(f"[{number:3}/{len(pending)}] {future.result()}".rstrip(), flush=True)
    finally:
        pool.shutdown(cancel_futures=True)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools upstream",
        description="Run the test suites of etcd and Kubernetes against Tercet.", epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    add, either = parser.add_argument, ("tercet", "etcd")
    add("suites", nargs="*", metavar="SUITE", help=f"any of {', '.join(SUITES)} (default: all)")
    add("--run", type=re.compile, default="", metavar="REGEX", help="only the tests whose names match")
    add("--server", choices=either, default="tercet", help="etcd runs the control (default: tercet)")
    add("--ctl", choices=either, default="etcd", help="whose command-line tools to use (default: etcd)")
    add("--resume", action="store_true", help="keep the saved results; run missing and unexpected ones")
    add("--listed", action="store_true", help="also run the tests that expected.toml lists as a whole")
    # Some tests use every core. Alongside one, a proxy takes longer to start than etcdctl waits for it.
    add("--jobs", type=int, default=1, metavar="N", help="tests in parallel; may miss deadlines (default: 1)")
    add("--timeout", type=int, default=600, metavar="SECONDS", help="limit for one test (default: 600)")
    add("--output", type=Path, default=Path("build/upstream"), metavar="DIR", help="default: %(default)s")
    options = parser.parse_args()
    if unknown := set(options.suites) - set(SUITES):
        parser.error(f"unknown suite {min(unknown)}; choose from {', '.join(SUITES)}")
    if min(options.jobs, options.timeout) < 1:
        parser.error("--jobs and --timeout must be positive")
    return options


def main() -> int:
    options = parse_arguments()
    try:
        runs = [run for suite in options.suites or SUITES if (run := Run(suite, options)).tests]
        if not runs:
            raise SetupError(f"no test matches {options.run.pattern}")
        run_pending(runs, options.jobs)
    except SetupError as problem:
        print(problem, file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("interrupted; continue with --resume", file=sys.stderr)
        return 130
    expected = [run.summarize() for run in runs]
    return 0 if all(expected) else 1


if __name__ == "__main__":
    sys.exit(main())
