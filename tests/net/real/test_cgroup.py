"""The free memory of a cgroup, in the layouts of hosts and containers."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

import tercet
from tercet.net.common.safeguards import VARIABLE
from tercet.net.real import cgroup
from tercet.net.real.cgroup import has_free_memory
from tercet.net.server.read_scheduler import MEMORY_RESERVE_BYTES

from tests.support.plugins.ports import ANY_PORTS


def write_cgroup(directory: Path, version: int, limit: int | None, used: int) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    rows = {"active_anon": used - 3, "inactive_anon": 2, "unevictable": 1, "active_file": 500}
    if version == 1:
        rows = {f"total_{name}": size for name, size in rows.items()}
        rows["hierarchical_memory_limit"] = limit or 2**63 - 4096
    else:
        (directory / "memory.max").write_text(f"{limit or 'max'}\n")
    (directory / "memory.stat").write_text("".join(f"{name} {size}\n" for name, size in rows.items()))


@pytest.mark.parametrize("root", ["", "/pods"], ids=["host", "container"])
@pytest.mark.parametrize("version", [1, 2])
def test_fullest_ancestor_decides_and_page_cache_is_free(tmp_path: Path, version: int, root: str) -> None:
    hierarchy = "4:memory" if version == 1 else "0:"
    file_system = "cgroup cgroup rw,memory" if version == 1 else "cgroup2 cgroup2 rw"
    (tmp_path / "cgroup").write_text(f"{hierarchy}:{root}/pod/member\n1:cpu:/\n")
    (tmp_path / "mountinfo").write_text(
        f"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 0:9 {root or '/'} {tmp_path} rw shared:9 - {file_system}\n"
    )
    write_cgroup(tmp_path / "pod/member", version, None, used=100)
    assert has_free_memory(1 << 50, tmp_path)
    write_cgroup(tmp_path / "pod/member", version, 1000, used=100)
    assert has_free_memory(900, tmp_path)
    assert not has_free_memory(901, tmp_path)
    write_cgroup(tmp_path / "pod", version, 2000, used=1400)
    assert has_free_memory(600, tmp_path)
    assert not has_free_memory(601, tmp_path)


@pytest.mark.parametrize("version", [1, 2])
def test_workers_fit_the_cores_the_cpu_quota_and_the_memory(
    tmp_path: Path, version: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cgroup.portable, "usable_cores", lambda: 64)
    assert cgroup.available_workers(tmp_path) == 64
    file_system = "cgroup cgroup rw,cpu,memory" if version == 1 else "cgroup2 cgroup2 rw"
    (tmp_path / "cgroup").write_text("4:cpu,memory:/pod\n" if version == 1 else "0::/pod\n")
    (tmp_path / "mountinfo").write_text(f"2 1 0:9 / {tmp_path} rw - {file_system}\n")
    for quota, memory, workers in [(None, None, 64), (450, None, 5), (450, 2 << 30, 3), (450, 1000, 1)]:
        write_cgroup(tmp_path / "pod", version, memory, used=100)
        if version == 1:
            (tmp_path / "cpu.cfs_quota_us").write_text(f"{quota or -1}\n")
            (tmp_path / "cpu.cfs_period_us").write_text("100\n")
        else:
            (tmp_path / "cpu.max").write_text(f"{quota or 'max'} 100\n")
        assert cgroup.available_workers(tmp_path) == workers


def test_missing_or_malformed_files_mean_no_limit(tmp_path: Path) -> None:
    assert has_free_memory(1 << 50, tmp_path)
    (tmp_path / "cgroup").write_text("unknown\n")
    assert has_free_memory(1 << 50, tmp_path)


@pytest.mark.costly
def test_embedded_client_needs_room_for_its_copies_unless_the_safeguard_is_disabled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cgroup, "_free_bytes", lambda _: MEMORY_RESERVE_BYTES + (5 << 20))

    async def test() -> None:
        async with tercet.member(data_dir=tmp_path, **ANY_PORTS) as db:
            for number in range(5):
                await db.put(b"k%d" % number, bytes(1 << 20))
            with pytest.raises(tercet.Rejected, match="paginate"):
                await db.range(prefix=b"k", limit=5)
        monkeypatch.setenv(VARIABLE, "response-memory")
        async with tercet.member(data_dir=tmp_path, **ANY_PORTS) as db:
            assert len(await db.range(prefix=b"k", limit=5)) == 5

    trio.run(test)
