"""The disk that loses power, its cleanup, and power cuts in campaigns on real processes."""

from __future__ import annotations

import mmap
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tercet.jepsen_like.campaign.journal import load_campaign
from tercet.jepsen_like.campaign.plan import Plan
from tercet.jepsen_like.real.runner import run_against
from tercet.jepsen_like.real.volatile_disk import VolatileDisk
from tercet.net.real.launch import TERCET
from tercet.sim.faults.catalog import Fault

from tests.support.e2e.power_cuts import MARKS, disk, leftovers, power_cuts
from tests.support.e2e.processes import wait_until
from tests.support.plugins.tiers import nightly

__all__ = ["disk", "power_cuts"]  # fixtures

pytestmark = MARKS

PROGRAM = f"{sys.executable} -m tercet"
CAMPAIGN = (
    *TERCET, "campaign", "run", "--against", PROGRAM, "--nodes=1", "--seeds=1..1", "--workload=register",
    "--faults=power-cut-all",
)  # fmt: skip


def test_cut_keeps_flushed_sectors_and_none_some_or_all_of_the_others(disk: VolatileDisk) -> None:
    path = disk.wait_mounted() / "file"
    outcomes = set()
    for seed in range(100):
        with (
            open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_DIRECT), "wb", buffering=0) as file,
            mmap.mmap(-1, 1 << 16) as aligned,
        ):
            aligned[:] = b"a" * len(aligned)
            file.write(aligned)
            os.fsync(file)
            aligned[:] = b"b" * len(aligned)
            os.pwrite(file.fileno(), aligned, 0)
        disk.cut_power(seed)
        disk.wait_mounted()
        outcomes.add(bytes(sorted(set(path.read_bytes()))))
        if len(outcomes) == 3:
            break
    assert outcomes == {b"a", b"ab", b"b"}


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_death_of_the_drive_is_an_error_and_leaves_no_mount(disk: VolatileDisk, number: int) -> None:
    disk.wait_mounted()
    disk._drive.send_signal(number)
    disk._drive.wait()
    with pytest.raises(OSError):
        disk.cut_power(1)


@pytest.mark.parametrize("number", [nightly(signal.SIGINT), signal.SIGKILL])
def test_interrupted_campaign_leaves_no_mount_or_loop_device(tmp_path: Path, number: int) -> None:
    env = {**os.environ, "TMPDIR": str(tmp_path)}
    with subprocess.Popen([*CAMPAIGN, "--seconds=60"], cwd=tmp_path, env=env) as campaign:
        try:
            wait_until("a member's log", lambda: any(log.stat().st_size for log in tmp_path.glob("*/n1.log")))
            (mount,) = wait_until("a mount", lambda: [line for line in leftovers(tmp_path) if "ext4" in line])
            # Another test may reuse the device. This number changes when the device is released.
            sequence_file = Path("/sys/block", Path(mount.split()[0]).name, "diskseq")
            sequence = sequence_file.read_text()
        finally:
            campaign.send_signal(number)
    wait_until("the unmount", lambda: not leftovers(tmp_path))
    wait_until("the release of the loop device", lambda: sequence_file.read_text() != sequence)


@pytest.mark.parametrize(
    "prefix",
    [("setpriv", "--bounding-set=-sys_admin"), nightly(("env", "FUSE_LIBRARY_NAME=missing"))],
    ids=["root", "libfuse"],
)
def test_campaign_warns_that_it_only_kills_without(tmp_path: Path, prefix: tuple[str, ...]) -> None:
    argv = [*prefix, *CAMPAIGN, "--seconds=1", f"--folder={tmp_path}"]
    shown = subprocess.run(argv, capture_output=True, text=True)
    assert shown.stderr.count("members are only killed") == 1, shown.stderr
    (outcome,) = load_campaign(tmp_path).outcomes
    assert outcome.verdict != "invalid"
    assert {fault.kind for fault in outcome.plan.schedule} == {"kill"}


@pytest.mark.nightly
def test_cluster_survives_power_cuts_and_the_replacement_of_a_disk(tmp_path: Path) -> None:
    schedule = (
        Fault(500, "power-cut", 100, ("n1",)),
        Fault(1500, "power-cut-all", 100),
        Fault(1900, "rot", 0, ("n2",)),
    )
    plan = Plan(
        seed=1,
        clients=4,
        pause_ms=200,
        nodes=3,
        seconds=3,
        schedule=schedule,
        against=PROGRAM,
        workloads=("register",),
    )
    for outcome in run_against([plan] * 5, tmp_path):  # a pause of the host can cut a run short
        assert outcome.verdict != "invalid", outcome.reason
        if outcome.verdict == "valid" and outcome.faults_fired.keys() >= {fault.kind for fault in schedule}:
            return
    pytest.fail(f"no complete run: {outcome.faults_fired}")


def test_campaign_reports_the_lost_writes_of_unsafe_no_fsync(tmp_path: Path) -> None:
    plan = Plan(
        seed=1, clients=4, nodes=1, seconds=2, schedule=(Fault(1500, "power-cut-all", 100),), pause_ms=20,
        against=f"{PROGRAM} --unsafe-no-fsync", workloads=("register",),
    )  # fmt: skip
    # On a busy host, the cut may precede the first write.
    outcome = next(outcome for outcome in run_against([plan] * 5, tmp_path) if outcome.verdict == "invalid")
    # The member notices the loss if its backend has committed a lost entry. Otherwise the clients do.
    assert "the log ends with entry" in outcome.reason or "unexpected exit" not in outcome.reason
