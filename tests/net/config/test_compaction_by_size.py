"""Which members compact by size: every node, unless its retention is 0."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import trio

import tercet
from tercet.net.config.command_line import parse
from tercet.net.config.member_config import MemberConfig
from tercet.net.storage.alarm_monitor import POLL_SECONDS

#: Retentions, each with its seconds and whether a node compacts by size. None: it is not given.
RETENTIONS = [(None, 0, True), ("1h", 3600, True), ("0", 0, False), ("0s", 0, False)]


def config_from(source: str, settings: dict[str, str | None], directory: Path) -> MemberConfig:
    given = {name: value for name, value in settings.items() if value is not None}
    if source == "flags":
        return parse([f"--{name}={value}" for name, value in given.items()], {}).config
    if source == "variables":
        return parse([], {f"ETCD_{name.upper().replace('-', '_')}": given[name] for name in given}).config
    path = directory / "tercet.yml"
    path.write_text("".join(f"{name}: {value}\n" for name, value in given.items()))
    return parse([f"--config-file={path}"], {}).config


@pytest.mark.parametrize(("retention", "seconds", "is_on"), RETENTIONS)
@pytest.mark.parametrize("peers", [None, "n1=127.0.0.1:2380"])
@pytest.mark.parametrize("source", ["flags", "variables", "file"])
def test_standalone_member_compacts_by_size_only_with_peers(
    tmp_path: Path, source: str, peers: str | None, retention: str | None, seconds: int, is_on: bool
) -> None:
    settings = {"name": "n1", "peers": peers, "auto-compaction-retention": retention}
    config = config_from(source, settings, tmp_path)
    assert config.compacts_near_quota == (is_on and peers is not None)
    assert config.auto_compaction_retention == seconds


@pytest.mark.parametrize(("retention", "is_on"), [(None, True), ("1h", True), ("0", False)])
def test_full_embedded_member_compacts_unless_its_retention_is_zero(retention: Any, is_on: bool) -> None:
    async def test(_: tercet.SimulatedWorld) -> None:
        flags: Any = {"heartbeat_interval": 1000, "election_timeout": 5000, "quota_backend_bytes": 400_000}
        async with tercet.member("n1", auto_compaction_retention=retention, **flags) as db:
            revision = await db.put("key", "old")
            with pytest.raises(tercet.DatabaseFull):
                for number in range(20):
                    await db.put(f"large/{number}", "x" * 50_000)
                    await trio.sleep(0.2)
            await trio.sleep(3 * POLL_SECONDS)  # the alarm stays, so its monitor may compact too
            with pytest.raises(tercet.Rejected, match="compacted") if is_on else nullcontext():
                await db.range(prefix="key", revision=revision)

    tercet.SimulatedWorld(1, clients=0).run(test)


def test_embedded_member_compacts_before_it_is_full() -> None:
    async def test(_: tercet.SimulatedWorld) -> None:
        flags: Any = {"heartbeat_interval": 1000, "election_timeout": 5000, "quota_backend_bytes": 1 << 20}
        async with tercet.member("n1", **flags) as db:
            revision = await db.put("key", "old")
            for _put in range(40):  # 1.2 times the quota
                await db.put("large", "x" * (32 << 10))
                await trio.sleep(0.2)
            with pytest.raises(tercet.Rejected, match="compacted"):
                await db.range(prefix="key", revision=revision)

    tercet.SimulatedWorld(1, clients=0).run(test)


def test_member_without_a_quota_keeps_its_history() -> None:
    async def test(_: tercet.SimulatedWorld) -> None:
        flags: Any = {"heartbeat_interval": 1000, "election_timeout": 5000, "quota_backend_bytes": -1}
        async with tercet.member("n1", **flags) as db:
            revision = await db.put("key", "old")
            for _put in range(4):
                await db.put("large", "x" * (32 << 10))
                await trio.sleep(1)
            await db.range(prefix="key", revision=revision)

    tercet.SimulatedWorld(1, clients=0).run(test)
