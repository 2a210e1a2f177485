"""Which members compact by size: every node, unless its retention is 0."""

from __future__ import annotations

from pathlib import Path

import pytest

from tercet.net.config.command_line import parse
from tercet.net.config.member_config import MemberConfig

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
