"""The samples ``raised-*``, which ``stored_data`` saves: a recovered node, whose revision is raised.

Its state machine was imported twice, and has idempotency keys and timers. One timer
is pending in each sample, and has become due before any test opens it.
"""

from __future__ import annotations

import subprocess
from contextlib import suppress
from pathlib import Path

import tercet

from . import bank
from .bank import Bank
from .processes import TIMEOUT, Cluster, Member
from .samples import Samples, use_peers
from .shop import CENTURY_SECONDS

FLAGS = ("--machine", f"{bank.__file__}:Bank")
#: A new state machine has the generation 1, and each import adds one.
GENERATION = 3
#: The samples must be saved within this time.
_TIMER_SECONDS = 20


def generation_at(member: Member) -> int:
    return int(member.http("/v3/machine/events", {"machine": "bank", "only_last": True})["generation"])


def _fill(samples: Samples, member: Member, directory: Path) -> None:
    samples.ctl(member, "machine", "export", "bank", directory / "first")
    for _ in range(GENERATION - 1):
        samples.ctl(member, "machine", "import", "--replace", directory / "first")
    with tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
        db.put("after", "the raise")
        db.put("revision", member.status()["header"]["revision"])  # that of the previous put
        assert db.call(Bank.deposit, "ann", 100, idempotency_key="accepted") == 105
        with suppress(tercet.Rejected):
            db.call(Bank.transfer, "bob", "ann", 20, idempotency_key="rejected")
        db.call(Bank.transfer_later, CENTURY_SECONDS, "ann", "cem", 7)
        db.call(Bank.transfer_later, _TIMER_SECONDS, "ann", "bob", 30)
        samples.ctl(member, "snapshot", "save", directory / "backup")
        samples.ctl(member, "machine", "export", "bank", directory / "export")
        assert generation_at(member) == GENERATION
        assert db.call(Bank.read) == {"ann": 105}, "the timer has fired before the samples were saved"


def save(samples: Samples, directory: Path) -> None:
    cluster = Cluster(directory)
    use_peers(cluster, *FLAGS)
    [member] = cluster.members
    member.program = [samples.program("tercet")]
    with cluster:
        with tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
            db.put("before", "the raise")
            db.call(Bank.deposit, "ann", 5)
        assert member.stop() == 0
    subprocess.run([samples.program("tercetutl"), "recover", member.data_dir], check=True)
    with cluster:
        _fill(samples, member, directory)
        assert member.stop() == 0
    samples.add_data(member.data_dir, "raised-data")
    samples.add_backup(directory / "backup", "raised-backup")
    samples.add_export(directory / "export", "raised-export")
