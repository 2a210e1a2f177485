"""Members and offline commands reject stored data of another format version without modifying it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
import trio

from tercet.core import __version__, apply_version
from tercet.core.apply_version import INITIAL, SUPPORTED
from tercet.core.backend_schema import META_BUCKET, META_KEY, decode_meta
from tercet.core.data_format import BACKUP_FORMAT, DATA_FORMAT, UnsupportedFormat
from tercet.core.etcd.schema import BUILD, VERSIONS, EtcdState, encode_state
from tercet.core.etcd.snapshot import Export, Import
from tercet.core.wal import HEADER_BYTES
from tercet.core.wal import format as wal_format
from tercet.net.cli.ctl.definitions.etcdutl import ETCDUTL
from tercet.net.cli.ctl.run import run_program
from tercet.net.cli.ctl.snapshot_source import as_snapshot
from tercet.net.cli.ctl_v2.definitions import ETCDCTL_V2
from tercet.net.cli.ctl_v2.run import run_v2
from tercet.net.config.member_config import MemberConfig
from tercet.net.member import run_member
from tercet.net.real.backend import RealBackend
from tercet.net.real.member_world import member_world
from tercet.net.real.thread_pool import DiskThreads

OLDER, NEWER = DATA_FORMAT - 1, DATA_FORMAT + 1
ANY_PORT = ("http://127.0.0.1:0",)


def start_and_stop(directory: Path) -> None:
    """Run a member on ``folder/data`` with its WAL in ``folder/wal`` until its first backend commit."""
    config = MemberConfig(
        data_dir=str(directory / "data"), wal_dir=str(directory / "wal"), log_level="error",
        listen_client_urls=ANY_PORT, listen_peer_urls=ANY_PORT, wal_segment_bytes=1 << 16,
        max_apply_version=INITIAL,  # a newer one can only come from the data
    )  # fmt: skip

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            running = await nursery.start(run_member, member_world(config, {}), config)
            committed = trio.Event()
            running.parts.committer.on_commit.append(committed.set)
            await committed.wait()
            nursery.cancel_scope.cancel()

    try:
        trio.run(main)
    except ExceptionGroup as group:
        raise group.exceptions[0] from None


def contents(directory: Path) -> dict[Path, bytes | None]:
    """Return every file and directory, except for LMDB's lock file, which holds no data."""
    paths = (path for path in directory.rglob("*") if path.name != "backend-lock")
    return {path: path.read_bytes() if path.is_file() else None for path in paths}


def newer_directory(directory: Path) -> str:
    (directory / "data/member/format").write_text(f"{NEWER}\n7.1\n")
    return (
        f"the data directory {directory}/data has format version {NEWER}, but this build ({__version__}) "
        f"supports only {DATA_FORMAT}: start the member with the build that wrote it (7.1)"
    )


def older_directory(directory: Path) -> str:
    (directory / "data/member/format").write_text(f"{OLDER}\n")
    return "with the build that wrote it (0.1.0), and run `tercetctl snapshot save`"


def garbled_version(directory: Path) -> str:
    (directory / "data/member/format").write_bytes(b"two")
    return "has format version 'two'"


def flipped_version(directory: Path) -> str:
    (directory / "data/member/format").write_text(f"{DATA_FORMAT ^ 1}\n{__version__}\n")
    return "member/format is damaged: it names this build"


def unversioned_directory(directory: Path) -> str:
    (directory / "data/member/format").unlink()
    return "(member/format is missing) has no format version"


def newer_wal(directory: Path) -> str:
    [segment] = (directory / "wal").glob("*.wal")
    with segment.open("r+b") as file, pytest.MonkeyPatch.context() as patch:
        header = wal_format.decode_header(segment.name, file.read(HEADER_BYTES))
        patch.setattr(wal_format, "DATA_FORMAT", NEWER)
        file.seek(0)
        file.write(wal_format.encode_header(header))
    return f"WAL segment {segment} has format version {NEWER}"


@pytest.mark.parametrize(
    "change",
    [newer_directory, older_directory, garbled_version, flipped_version, unversioned_directory, newer_wal],
)
def test_directory_of_another_format_is_rejected_and_not_modified(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], change: Callable[[Path], str]
) -> None:
    start_and_stop(tmp_path)
    message = change(tmp_path)
    before = contents(tmp_path)
    with pytest.raises(UnsupportedFormat) as raised:
        start_and_stop(tmp_path)
    assert message in str(raised.value)
    data, target = str(tmp_path / "data"), str(tmp_path / "target")
    source = ["--data-dir", data, "--wal-dir", str(tmp_path / "wal")]
    assert run_v2(ETCDCTL_V2, ["backup", *source, "--backup-dir", target], {}) != 0
    assert message in capfd.readouterr().err
    commands = [["defrag", *source]]
    if change is not newer_wal:  # the others do not use the WAL
        commands += [["hashkv", data], ["snapshot", "status", data]]
        commands += [["snapshot", "restore", data, "--data-dir", target]]
    for command in commands:
        assert run_program(ETCDUTL, command, {}) == 1
        assert message in capfd.readouterr().err
    assert contents(tmp_path) == before


@pytest.mark.parametrize("version", [OLDER, NEWER])
def test_backend_of_another_format_is_rejected_wherever_it_was_copied(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], version: int
) -> None:
    start_and_stop(tmp_path)
    path = str(tmp_path / "data/member/backend")
    backend = RealBackend(path, DiskThreads(1))
    meta = decode_meta(backend.get(META_BUCKET, META_KEY) or b"")
    backend.commit_now([(META_BUCKET, META_KEY, b"%d\n" % version + msgspec.msgpack.encode(meta))])
    backend.close()
    message = f"the backend has format version {version}"
    with pytest.raises(UnsupportedFormat, match=message):
        start_and_stop(tmp_path)
    assert run_program(ETCDUTL, ["hashkv", path], {}) == 1
    assert message in capfd.readouterr().err


def restore(directory: Path, data_format: int | None, apply_version: int) -> int:
    """Restore a snapshot with a state machine and these versions (None: none); return the exit status."""
    buckets = encode_state(EtcdState(machines=lambda: [(b"stock\0total", b"\1")]), tuple)
    buckets = [one for one in buckets if not one[0].startswith(VERSIONS)]
    if data_format is not None:
        buckets.append((VERSIONS + b"format=%d:apply=%d" % (data_format, apply_version), tuple))
    buckets.append((BUILD + b"7.1", tuple))
    export = Export(sorted(buckets, key=lambda one: one[0]))
    list(export.measure())
    (directory / "snapshot.db").write_bytes(b"".join(export.chunks(1 << 20)))
    target = ["--data-dir", str(directory / "data"), "--wal-dir", str(directory / "wal")]
    return run_program(ETCDUTL, ["snapshot", "restore", str(directory / "snapshot.db"), *target], {})


@pytest.mark.parametrize(
    ("data_format", "apply_version", "message"),
    [
        (None, INITIAL, "the snapshot has no format version"),
        (3, INITIAL, "the snapshot has format version 3"),
        (
            BACKUP_FORMAT + 1,
            INITIAL,
            f"restores 4 to {BACKUP_FORMAT}: use the build that saved it, Tercet 7.1",
        ),
        (BACKUP_FORMAT, SUPPORTED.stop, f"the snapshot requires apply version {SUPPORTED.stop}"),
    ],
)
def test_snapshot_of_another_build_is_not_restored(
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
    data_format: int | None,
    apply_version: int,
    message: str,
) -> None:
    assert restore(tmp_path, data_format, apply_version) == 1
    assert message in capfd.readouterr().err
    assert [path.name for path in tmp_path.iterdir()] == ["snapshot.db"]


def test_restore_writes_the_format_and_keeps_the_apply_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(apply_version, "SUPPORTED", range(INITIAL, SUPPORTED.stop + 1))
    assert restore(tmp_path, BACKUP_FORMAT, SUPPORTED.stop) == 0
    assert (tmp_path / "data/member/format").read_text() == f"{DATA_FORMAT}\n{__version__}\n"
    start_and_stop(tmp_path)
    with as_snapshot(str(tmp_path / "data")) as path:
        data = Path(path).read_bytes()
    saved = Import(lambda offset, length: data[offset : offset + length], len(data))
    assert saved.versions == (BACKUP_FORMAT, SUPPORTED.stop, __version__)
