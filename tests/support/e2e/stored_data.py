"""Save sample data with the build of a commit: ``python -m tests.support.e2e.stored_data COMMIT``.

This adds a backup to ``tests/e2e/upgrades/stored_data``. If the commit has the current data format, it
also adds a data directory, an export, a history, and the samples of the other modules ``stored_*`` that it
imports. Each name has the format version and the commit, and no file is ever replaced. A second argument is
the interpreter in which that commit is already installed, with the extra ``testing`` and Pydantic.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import cbor2

import tercet
from tercet.core.data_format import DATA_FORMAT

from . import (
    shop,
    stored_controls,
    stored_gaps,
    stored_names,
    stored_nodes,
    stored_presence,
    stored_raise,
    stored_values,
)
from .builds import install_build
from .processes import CTL_TIMEOUT_FLAGS, TIMEOUT, Cluster
from .samples import Samples, data_format_of, use_peers
from .shop import CENTURY_SECONDS, Shop, Sold

MACHINE_FLAGS = ("--machine", f"{shop.__file__}:Shop")
FLAGS = (*MACHINE_FLAGS, "--enable-v2", "--bcrypt-cost", "4")
LEASE = 0x77
_COMMANDS = (
    "put /app/key first",
    "put /app/key old",
    "put /app/key new",
    "put /app/deleted value",
    "del /app/deleted",
    "compact 3",
    f"put /app/leased value --lease {LEASE:x}",
    "user add root:secret",
    "user grant-role root root",
    "role add app",
    "role grant-permission app readwrite /app/ --prefix",
    "user add ann:secret",
    "user grant-role ann app",
    "auth enable",
)
#: Writes the history of a simulated run under faults. A campaign would save only that of a failing run.
_RECORD_HISTORY = """
import sys
from tercet.jepsen_like.campaign.constraints import parse_constraints
from tercet.jepsen_like.campaign.plan import run_plan
from tercet.jepsen_like.campaign.planner import campaign_plans
from tercet.jepsen_like.history.format import encode

[plan] = campaign_plans([1], parse_constraints(workloads="mix", sizes=[3], seconds=2))
result, record = run_plan(plan)
assert result.verdict == "valid", result.reason
sys.stdout.buffer.write(encode(record.history))
"""


def _fill(cluster: Cluster) -> None:
    [member] = cluster.members
    with tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
        db.call(Shop.sell, "tea")
        db.call(Shop.sell, "jam", idempotency_key="jam")
        db.call(Shop.sell_later, "wine", CENTURY_SECONDS)
        db.call(Shop.swap_note, "saved")
        with db.subscribe(Shop, Sold, name="mailer", since=1):
            pass
    assert member.http("/v3/lease/grant", {"ID": LEASE, "TTL": 3600})
    assert member.http("/v2/keys/queue?value=saved", {})
    for command in _COMMANDS:
        cluster.etcdctl(*command.split())


def _save_shop(samples: Samples, directory: Path) -> bool:
    """Return whether the build has the current data format."""
    cluster = Cluster(directory, flags=FLAGS)
    [member] = cluster.members
    member.program = [samples.program("tercet")]
    if b"--peers" in subprocess.check_output([*member.program, "--help-flags"], stderr=subprocess.STDOUT):
        use_peers(cluster, *FLAGS)  # the backup then has a cluster ID
    ctl = [samples.program("tercetctl"), *CTL_TIMEOUT_FLAGS, f"--endpoints={member.endpoint}"]
    with cluster:
        _fill(cluster)
        for command in ("snapshot save backup", "machine export shop export"):
            subprocess.run([*ctl, "--user=root:secret", *command.split()], cwd=directory, check=True)
        assert member.stop() == 0
    samples.add_backup(directory / "backup")
    if data_format_of(member.data_dir) != DATA_FORMAT:
        return False
    samples.add_data(member.data_dir)
    samples.add_export(directory / "export")
    return True


def _save_history(samples: Samples) -> None:
    history = subprocess.check_output([samples.python, "-P", "-c", _RECORD_HISTORY])
    samples.add("history", cbor2.loads(history)["version"], "cbor", history)


def save(commit: str, python: Path, directory: Path) -> None:
    """Run the build of ``python`` in the empty ``directory``, and store its files."""
    samples = Samples(commit, python)
    if _save_shop(samples, directory / "shop"):
        stored_controls.save(samples, directory / "controls")
        stored_gaps.save(samples, directory / "gaps")
        stored_names.save(samples, directory / "names")
        stored_nodes.save(samples, directory / "nodes")
        stored_presence.save(samples, directory / "presence")
        stored_raise.save(samples, directory / "raised")
        stored_values.save(samples, directory / "values")
        _save_history(samples)
    samples.store()


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        commit, *given = sys.argv[1:]
        python = Path(given[0]) if given else install_build(commit, Path(temporary), ".[testing]", "pydantic")
        save(commit, python, Path(temporary, "members"))
