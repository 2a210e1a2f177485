"""Each format, and each kind of row that the code declares, has a sample in ``stored_data``."""

from __future__ import annotations

import ast
import io
import lzma
import re
import tarfile
from collections.abc import Iterable
from pathlib import Path

import cbor2
import lmdb
import msgspec
import pytest

from tercet.core import trace
from tercet.core.data_format import BACKUP_FORMAT, DATA_FORMAT, OLDEST_BACKUP_FORMAT
from tercet.core.etcd import schema
from tercet.core.machine import Machine
from tercet.jepsen_like.history.format import History, encode
from tercet.net.statemachine.admin.export_file import EXPORT_FORMAT
from tercet.net.statemachine.jobs.rows import PARTS
from tercet.net.statemachine.rows.layout import NOT_EXPORTED

from tests.support.e2e.builds import OLDEST_COMMITS
from tests.support.e2e.samples import DIRECTORY, read_backup
from tests.support.paths import ROOT

ADVICE = "these have no sample: see 'Change a format' in CONTRIBUTING.md"
#: Only the first backups of format 4 have this group.
FORMER_GROUPS = {"/event-types"}


def samples_of(kind: str) -> Iterable[bytes]:
    return (lzma.decompress(file.read_bytes()) for file in DIRECTORY.glob(f"*{kind}-*"))


def constants_in(*packages: str) -> Iterable[tuple[str, str]]:
    """Yield the name and the value of each string constant of these packages' modules."""
    for file in (file for package in packages for file in (ROOT / package).rglob("*.py")):
        for name, literal in re.findall(r'^(\w+)(?:: \S+)? = ("[^"\n]*")', file.read_text(), re.M):
            yield name, ast.literal_eval(literal)


def declared_buckets() -> set[str]:
    named = {value for name, value in constants_in("core", "net/storage") if name.endswith("BUCKET")}
    return named | set(Machine().loaders())


def declared_groups() -> set[str]:
    """Return the kinds of groups of state machines, as ``kind_of_group`` names them."""
    values = (value for _, value in constants_in("core", "net/statemachine"))
    named = {value for value in values if re.fullmatch(r"[*/][a-z][a-z_-]*", value)}
    return {"field", "table", *named, *(f":{part}" for part in PARTS)} - FORMER_GROUPS


def kind_of_group(name: str) -> str:
    if match := re.search(r"[*/:][a-z_-]+", name):
        return match[0]
    return "table" if "." in name else "field"


def kind_of_row(key: bytes) -> str:
    return kind_of_group(key.partition(b"\0")[0].decode())


def test_every_format_has_a_sample_of_its_oldest_commit() -> None:
    formats = {
        ("data", DATA_FORMAT),
        *(("backup", version) for version in range(OLDEST_BACKUP_FORMAT, BACKUP_FORMAT + 1)),
        ("export", EXPORT_FORMAT),
        ("trace", trace.FORMAT_VERSION),
        ("history", cbor2.load(io.BytesIO(encode(History(()))))["version"]),
    }
    assert not formats - OLDEST_COMMITS.keys(), ADVICE
    names = {f"{kind}-{version}-{commit}" for (kind, version), commit in OLDEST_COMMITS.items()}
    assert not names - {file.name.partition(".")[0] for file in DIRECTORY.iterdir()}, ADVICE


@pytest.mark.costly
def test_data_directories_have_every_kind_of_row(tmp_path: Path) -> None:
    found = set()
    for number, data in enumerate(samples_of("data")):
        with tarfile.open(fileobj=io.BytesIO(data)) as archive:
            if "./member/backend" not in archive.getnames():
                continue
            file = archive.extractfile("./member/backend")
            assert file is not None
            backend = tmp_path / str(number)
            backend.write_bytes(file.read())
        with lmdb.open(str(backend), subdir=False, readonly=True, lock=False) as db, db.begin() as rows:
            for row_key, _ in rows.cursor():
                bucket, _, key = bytes(row_key).partition(b"\0")
                found.add(bucket.decode("latin-1"))
                if bucket == b"machine":
                    found.add(kind_of_row(key))
    assert sorted((declared_buckets() | declared_groups()) - found) == [], ADVICE


def test_backups_have_every_kind_of_row() -> None:
    found = set()
    for backup in map(read_backup, samples_of("backup")):
        found |= {name.decode() for name, bucket in backup.buckets() if any(bucket.items())}
        found |= {kind_of_row(key) for key, _ in backup.machines()}
    # A name that ends with ":" or "=" is the prefix of a bucket without rows.
    own = [value for value in vars(schema).values() if isinstance(value, bytes) and value[:6] == b"tercet"]
    buckets = {name.decode() for name in (*schema.BUCKETS, *own) if not name.endswith((b":", b"="))}
    assert sorted((buckets | declared_groups()) - found) == [], ADVICE


def test_exports_have_every_kind_of_row() -> None:
    rows = (msgspec.json.decode(line) for data in samples_of("export") for line in data.splitlines()[1:-1])
    found = {kind_of_group(row["group"]) for row in rows}
    exported = {kind for kind in declared_groups() if not kind.startswith("*")} - set(NOT_EXPORTED)
    assert sorted(exported - found) == [], ADVICE
