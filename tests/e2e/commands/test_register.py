"""``tercetctl register`` as the supervisor of a real command."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from tercet.net.cli.ctl.definitions.etcdctl import ETCDCTL
from tercet.net.cli.ctl.run import run_program

from tests.support.e2e.discovery_programs import TERCETCTL
from tests.support.e2e.processes import TIMEOUT, Cluster, environment, wait_until

KEY = "c2VydmljZXMvam9iLzEwLjAuMC4xOjgw"  # services/job/10.0.0.1:80
#: Prints its process ID and each signal that it gets, and exits with status 7 after SIGUSR2.
SERVER = (sys.executable, "-uc", """
import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
print(os.getpid())
while (number := signal.sigwait(signal.valid_signals())) != signal.SIGUSR2:
    print(int(number))
sys.exit(7)
""")  # fmt: skip


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as running:
        yield running


def is_registered(cluster: Cluster) -> bool:
    return "kvs" in cluster.members[0].http("/v3/kv/range", {"key": KEY})


def has_exited(pid: int) -> bool:
    state = subprocess.run(["ps", "-o", "stat=", str(pid)], capture_output=True, text=True).stdout
    return not state or state.startswith("Z")


class Job(subprocess.Popen[str]):
    def number(self) -> int:
        """Return the command's next line of output."""
        assert self.stdout is not None
        return int(self.stdout.readline())

    def wait_for(self, status: str) -> None:
        assert any(status in line for line in self.stderr or ()), status


@contextmanager
def register(cluster: Cluster, flags: str, *command: str, prefix: Sequence[str] = ()) -> Iterator[Job]:
    argv = [*prefix, TERCETCTL, "--command-timeout=60s", "--endpoints", cluster.endpoints, "register", "job"]
    argv += ["10.0.0.1:80", "--ttl=60", *flags.split(), "--", *command]
    pipe = subprocess.PIPE
    with Job(
        argv, stdin=pipe, stdout=pipe, stderr=pipe, text=True, env=environment(), process_group=0
    ) as job:
        try:
            yield job
        finally:
            job.kill()


@pytest.mark.costly
def test_sigterm_deregisters_then_drains_then_signals_the_command_and_returns_its_status(
    cluster: Cluster,
) -> None:
    with register(cluster, "--drain=1s --stop-signal=quit", *SERVER) as job:
        pid = job.number()
        job.wait_for("registered")
        started = time.monotonic()
        os.killpg(job.pid, signal.SIGTERM)  # as from a shell
        job.wait_for("draining")
        assert not is_registered(cluster)
        job.terminate()
        assert job.number() == signal.SIGQUIT and time.monotonic() - started >= 1
        os.kill(pid, signal.SIGUSR2)
        assert job.wait(TIMEOUT) == 7


def test_other_signals_are_forwarded_and_the_exit_of_the_command_deregisters(cluster: Cluster) -> None:
    with register(cluster, "--drain=1h", *SERVER) as job:
        job.number()
        job.wait_for("registered")
        for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGQUIT, signal.SIGTTIN, signal.SIGRTMIN + 3):
            job.send_signal(number)
            assert job.number() == number
        assert is_registered(cluster)
        job.send_signal(signal.SIGUSR2)
        assert job.wait(TIMEOUT) == 7 and not is_registered(cluster)


@pytest.mark.costly
def test_unregistered_command_is_not_drained_and_is_killed_after_the_grace_period(cluster: Cluster) -> None:
    with register(cluster, "--check=exec:false --drain=1h --grace-period=200ms", *SERVER) as job:
        job.number()
        job.terminate()
        assert job.wait(TIMEOUT) == 137


@pytest.mark.costly
def test_suspended_command_is_resumed_so_that_it_handles_the_stop_signal(cluster: Cluster) -> None:
    with register(cluster, "--drain=0 --grace-period=1h", "sh", "-c", "echo $$; kill -STOP $$") as job:
        stat = Path(f"/proc/{job.number()}/stat")
        wait_until("the command is suspended", lambda: ") T " in stat.read_text())
        job.terminate()
        assert job.wait(TIMEOUT) == 143


@pytest.mark.costly
@pytest.mark.parametrize("stderr", ["full", "full and non-blocking", "without a reader", "closed"])
def test_unusable_stderr_affects_neither_the_registration_nor_the_stop(cluster: Cluster, stderr: str) -> None:
    script = f"""
import contextlib, os, sys
reader, writer = os.pipe2(os.O_NONBLOCK)
with contextlib.suppress(BlockingIOError):
    while True:
        os.write(writer, bytes(4096))
os.set_blocking(writer, {stderr == "full"})
if {stderr == "without a reader"}:
    os.close(reader)
os.dup2(writer, 2)
if {stderr == "closed"}:
    os.close(2)
os.execv(sys.argv[1], sys.argv[1:])
"""
    with register(cluster, "--drain=1ms", "sleep", "600", prefix=[sys.executable, "-c", script]) as job:
        wait_until("the instance is registered", lambda: is_registered(cluster))
        job.terminate()
        assert job.wait(TIMEOUT) == 143 and not is_registered(cluster)


def test_repeated_check_header_sends_all_values(cluster: Cluster) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(TIMEOUT)
        flags = f"--check=http://127.0.0.1:{server.getsockname()[1]} --check-timeout=60s"
        flags += "".join(f" --check-header={one}" for one in ("X-A:1", "x-a:2", "Cookie:a=1", "Cookie:b=2"))
        with register(cluster, flags), server.accept()[0] as connection:
            assert {b"X-A: 1, 2", b"Cookie: a=1; b=2"} <= set(connection.recv(4096).splitlines())


def test_each_further_ctrl_c_skips_a_wait(cluster: Cluster) -> None:
    with register(cluster, "--drain=1h --grace-period=1h", *SERVER) as job:
        job.number()
        for status in ("registered", "draining", "sending SIGTERM"):
            job.wait_for(status)
            job.send_signal(signal.SIGINT)
        assert job.wait(TIMEOUT) == 137


def test_server_behind_a_shell_is_stopped_gracefully_too(cluster: Cluster) -> None:
    with register(cluster, "--drain=0 --grace-period=1h", "sh", "-c", '"$@"; exit', "-", *SERVER) as job:
        pid = job.number()
        job.terminate()
        assert job.number() == signal.SIGTERM and job.poll() is None
        os.kill(pid, signal.SIGUSR2)
        assert job.wait(TIMEOUT) == 143


@pytest.mark.costly
def test_command_inherits_stdin_and_nohup_and_does_not_outlive_the_supervisor(cluster: Cluster) -> None:
    script = "kill -HUP $$; read line; echo $line; echo $$; exec sleep 600"
    with register(cluster, "--check=exec:false", "sh", "-c", script, prefix=["nohup"]) as job:
        print(5, file=job.stdin, flush=True)
        assert job.number() == 5
        pid = job.number()
        job.kill()
        wait_until("the command has exited", lambda: has_exited(pid))


@pytest.mark.costly
def test_orphans_are_reaped_without_losing_the_status_of_a_check(cluster: Cluster, tmp_path: Path) -> None:
    check, pids = tmp_path / "check", tmp_path / "pids"
    check.write_text(f"#!/bin/sh\nsleep 0.02 &\necho $! >> {pids}\nexit 1\n")
    check.chmod(0o755)
    pids.touch()
    with register(cluster, f"--check=exec:{check} --interval=1ms --check-timeout=60s", "sleep", "600") as job:
        wait_until("the check has run 20 times", lambda: len(pids.read_text().split()) >= 20)
        orphans = pids.read_text().split()[:20]
        wait_until("no zombie is left", lambda: not any(Path("/proc", pid).exists() for pid in orphans))
        job.terminate()
        assert "registered" not in job.communicate(timeout=TIMEOUT)[1]


@pytest.mark.costly
def test_supervisor_that_is_cut_off_waits_for_its_lease_to_expire(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster, register(cluster, "--ttl=2 --drain=1ms", "sleep", "600") as job:
        job.wait_for("registered")
        cluster.kill_all()
        started = time.monotonic()
        job.terminate()
        job.wait_for("the entry expires with its lease")
        assert job.wait(TIMEOUT) == 143 and time.monotonic() - started >= 2


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("web localhost", "need a host and a port"),
        ("web a:80 --fall=3", "--fall needs --check"),
        ("web a:80 --check-tls-skip-verify", "needs --check"),
        ("web a:80 --check=exec:a --check=exec:b", "only once"),
        ("web a:80 --check=http://a --check-header=a", "NAME: VALUE"),
        ("web a:80 --grace-period=1s", "needs a command"),
        ("web a:80 --drain=-1s", "negative"),
        ("web a:80 --stop-signal=KILL -- true", "must be one of TERM"),
    ],
)
def test_invalid_command_line_names_the_problem(
    arguments: str, message: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run_program(ETCDCTL, ["register", *arguments.split()], {}) == 128
    assert message in capfd.readouterr().err


@pytest.mark.costly
@pytest.mark.parametrize(("program", "status"), [("/nonexistent", 127), ("/", 126)])
def test_command_that_cannot_start_gets_the_status_of_a_shell(
    cluster: Cluster, program: str, status: int
) -> None:
    with register(cluster, "", program) as job:
        job.wait_for(f"Error: fork/exec {program}")
        assert job.wait(TIMEOUT) == status and not is_registered(cluster)
