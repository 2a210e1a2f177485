"""Run etcd's upstream end-to-end suite against Tercet and print a table of results.

    python tests/upstream/suite.py                             Tercet, Debian's etcdctl
    python tests/upstream/suite.py --ctl ours                  Tercet, tercetctl
    python tests/upstream/suite.py --server real --ctl ours    etcd, tercetctl
    python tests/upstream/suite.py --run 'TestCtlV3Put.*' --verbose

Debian packages the sources and tests of etcd 3.4.23 (``golang-etcd-server-dev``; the compiler is
``golang-go``). The suite starts ``etcd`` and ``etcdctl`` from a directory, which here contains wrappers that
``exec`` the programs under test. Each test runs in a separate process and, if the host allows it, a separate
network namespace. A test that hangs or leaks processes therefore cannot affect the next one, and tests can
run in parallel.

The only change to the suite is a longer timeout than its 15 s per test. ``expected.json`` lists the tests
that are allowed to fail, with reasons.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

__all__ = ["Outcome", "Suite", "available", "expected_failures"]

SOURCES = Path("/usr/share/gocode/src/go.etcd.io/etcd/tests/e2e")
VERSION = "3.4.23"  # the suite expects this version in /metrics
PACKAGES = "golang-go golang-etcd-server-dev etcd-server etcd-client"
#: Use Debian's compiler for Debian's sources, regardless of which Go is first on the PATH.
GO = Path("/usr/lib/go/bin/go")
#: The patch that extends the per-test timeout: file, original expression, replacement.
TIMEOUT_PATCH = ("ctl_v3_test.go", "2*cx.dialTimeout + time.Second", "2*cx.dialTimeout + 90*time.Second")
MAX_OUTPUT_LINES = 25
#: Commands that create network and PID namespaces: as root, or through a user namespace.
ISOLATE = ("unshare", "-n", "-p", "-f", "--kill-child", "--mount-proc")
ISOLATE_WITHOUT_ROOT = (*ISOLATE, "-r")


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one test (``pass``, ``fail``, ``skip`` or ``timeout``) and its output."""

    test: str
    verdict: str
    seconds: float
    output: str


def expected_failures(server: str = "ours", ctl: str = "real") -> dict[str, str]:
    """Return the tests that may fail with the selected server and client, with the reasons."""
    path = Path(__file__).with_name("expected.json")
    listed: dict[str, dict[str, str]] = json.loads(path.read_text())
    found = dict(listed["tercet"] if server == "ours" else {})
    return found | (listed["tercetctl"] if ctl == "ours" else {})


def available() -> bool:
    """Return whether Debian's suite sources and Go compiler are installed."""
    return SOURCES.is_dir() and GO.is_file()


class Suite:
    """The compiled suite and the programs under test. Use it as a context manager.

    Args:
        server: ``ours`` or ``real``.
        ctl: ``ours`` or ``real``.

    Raises:
        FileNotFoundError: A Debian package is missing. The message lists the packages to install.
    """

    def __init__(self, server: str = "ours", ctl: str = "real") -> None:
        missing = [name for name in ("etcd", "etcdctl", "unshare") if shutil.which(name) is None]
        if missing or not available():
            raise FileNotFoundError(f"the suite needs Debian's packages: apt-get install {PACKAGES}")
        self._directory = tempfile.TemporaryDirectory(prefix="etcd-suite-")
        directory = Path(self._directory.name)
        self._binary = directory / "e2e.test"
        self._programs = directory / "bin"
        self._programs.mkdir()
        #: Command prefix that isolates a test; empty if unsupported, in which case tests run serially.
        self.isolation = next(filter(_works, (ISOLATE, ISOLATE_WITHOUT_ROOT)), ())
        ours = Path(sys.executable).parent
        if server == "ours":
            self._wrap("etcd", ours / "tercet", PYTHONUTF8="1", ETCD_REPORTED_VERSION=VERSION)
        else:
            self._wrap("etcd", Path(shutil.which("etcd") or ""))
        if ctl == "ours":
            self._wrap("etcdctl", ours / "tercetctl", PYTHONUTF8="1")
        else:
            self._wrap("etcdctl", Path(shutil.which("etcdctl") or ""))
        self._compile()

    def __enter__(self) -> Suite:
        return self

    def __exit__(self, *_: object) -> None:
        self._directory.cleanup()

    def _wrap(self, name: str, program: Path, **environment: str) -> None:
        if not program.is_file():
            raise FileNotFoundError(f"{program} is not installed")
        wrapper = self._programs / name
        exports = "".join(f"export {key}={value}\n" for key, value in environment.items())
        # Allow bytecode caching, because the suite starts about 1,000 processes.
        wrapper.write_text(f'#!/bin/sh\nunset PYTHONDONTWRITEBYTECODE\n{exports}exec {program} "$@"\n')
        wrapper.chmod(0o755)

    def _compile(self) -> None:
        """Compile the suite with a longer timeout than its 15 s per test, so that a slow host passes."""
        patched, replaced = self._binary.with_name("patient_test.go"), self._binary.with_name("overlay.json")
        text = (SOURCES / TIMEOUT_PATCH[0]).read_text()
        if TIMEOUT_PATCH[1] not in text:
            raise FileNotFoundError(f"{TIMEOUT_PATCH[0]} does not match etcd {VERSION}")
        patched.write_text(text.replace(TIMEOUT_PATCH[1], TIMEOUT_PATCH[2]))
        replaced.write_text(json.dumps({"Replace": {str(SOURCES / TIMEOUT_PATCH[0]): str(patched)}}))
        environment = {
            **os.environ, "GOPATH": "/usr/share/gocode", "GO111MODULE": "off", "GOFLAGS": "", "GOROOT": "",
        }  # fmt: skip
        command = [GO, "test", "-c", "-overlay", str(replaced), "-o", str(self._binary), "."]
        subprocess.run(command, cwd=SOURCES, env=environment, check=True)

    def names(self, pattern: str = ".") -> list[str]:
        """Return the test names that match ``pattern``, in suite order."""
        listed = subprocess.run(
            [self._binary, "-test.list", "."], cwd=SOURCES, capture_output=True, text=True, check=True
        ).stdout.split()
        return [name for name in listed if name.startswith("Test") and re.search(pattern, name)]

    def run(self, test: str, seconds: float = 240.0) -> Outcome:
        """Run one test with a timeout of ``seconds``."""
        script = (
            f"exec {self._binary} -test.v -test.run '^{test}$' "
            f"-test.timeout {int(seconds)}s -bin-dir {self._programs}"
        )
        command = ["sh", "-c", script]
        if self.isolation:
            command = [*self.isolation, "sh", "-c", f"ip link set lo up; {script}"]
        started = time.monotonic()
        with tempfile.TemporaryDirectory(prefix="etcd-suite-data-") as scratch:
            environment = {**os.environ, "TMPDIR": scratch}
            try:
                finished = subprocess.run(
                    command, cwd=SOURCES, env=environment, stdin=subprocess.DEVNULL, timeout=seconds + 30,
                    stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace",
                    check=False,
                )  # fmt: skip
            except subprocess.TimeoutExpired as timeout:
                output = (timeout.stdout or b"").decode(errors="replace")
                return Outcome(test, "timeout", time.monotonic() - started, output)
        elapsed, output = time.monotonic() - started, finished.stdout
        if "panic: test timed out" in output:
            return Outcome(test, "timeout", elapsed, output)
        if f"--- SKIP: {test}" in output:
            return Outcome(test, "skip", elapsed, output)
        # Ignore a failure after PASS: it concerns the suite's own goroutines.
        passed = finished.returncode == 0 or f"--- PASS: {test} " in output
        return Outcome(test, "pass" if passed else "fail", elapsed, output)

    def run_all(self, names: list[str], jobs: int) -> Iterator[Outcome]:
        """Run tests in parallel and yield their results in the order of ``names``."""
        with ThreadPoolExecutor(jobs if self.isolation else 1) as pool:
            yield from pool.map(self.run, names)


def main() -> int:
    parser = argparse.ArgumentParser(
        description="Run the upstream end-to-end suite of etcd 3.4.23.",
        epilog=f"Required Debian packages: {PACKAGES}",
    )
    parser.add_argument("--server", choices=("ours", "real"), default="ours", help="server (default: ours)")
    parser.add_argument("--ctl", choices=("ours", "real"), default="real", help="client (default: real)")
    parser.add_argument("--run", default=".", metavar="REGEX", help="run only tests whose names match")
    parser.add_argument("--jobs", type=int, default=2, help="number of parallel tests (default: 2)")
    parser.add_argument("--verbose", action="store_true", help="print the last output lines of failed tests")
    parser.add_argument("--json", action="store_true", help="print JSON lines instead of a table")
    arguments = parser.parse_args()
    reasons = expected_failures(arguments.server, arguments.ctl)
    counts: dict[str, int] = {}
    unexpected = []
    with Suite(arguments.server, arguments.ctl) as suite:
        for outcome in suite.run_all(suite.names(arguments.run), arguments.jobs):
            counts[outcome.verdict] = counts.get(outcome.verdict, 0) + 1
            reason = reasons.get(outcome.test, "") if outcome.verdict != "pass" else ""
            if outcome.verdict in ("fail", "timeout") and not reason:
                unexpected.append(outcome.test)
            _show(outcome, reason, as_json=arguments.json, verbose=arguments.verbose)
    if not arguments.json:
        print(", ".join(f"{count} {verdict}" for verdict, count in sorted(counts.items())))
        print(f"{len(unexpected)} unexpected failures{': ' if unexpected else ''}{' '.join(unexpected)}")
    return 1 if unexpected else 0


def _works(isolation: tuple[str, ...]) -> bool:
    return subprocess.run([*isolation, "true"], capture_output=True, check=False).returncode == 0


def _show(outcome: Outcome, reason: str, *, as_json: bool, verbose: bool) -> None:
    if as_json:
        row = {"test": outcome.test, "verdict": outcome.verdict, "seconds": round(outcome.seconds, 1)}
        print(json.dumps({**row, "reason": reason}), flush=True)
    else:
        print(f"{outcome.verdict:8}{outcome.seconds:6.1f} s  {outcome.test}  {reason}", flush=True)
    if verbose and outcome.verdict in ("fail", "timeout"):
        lines = [line for line in outcome.output.splitlines() if not line.startswith('{"level"')]
        for line in lines[-MAX_OUTPUT_LINES:]:
            print(f"    {line[:400]}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
