"""No stored or transmitted format changes without its version (``tests.support.project.formats``)."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.support.project import formats
from tests.support.project.formats import VERSIONS, Formats, ModuleFormat

SAMPLE = """
import posixpath, struct, msgspec
HEADER = struct.Struct(">II")
class Vote(msgspec.Struct, array_like=True):
    term: int
    voter: int = 0
    index: int = 0
class Call(msgspec.Struct, array_like=True, tag=True):
    votes: list[Vote]
class Ping(msgspec.Struct, array_like=True, tag=True): ...
def serve(calls, data):
    calls.register("votes", posixpath.join(data, "identity"))
    return msgspec.msgpack.decode(data, type=Call)
"""


def formats_of(source: str, *raised: str) -> Formats:
    namespace: dict[str, Any] = {}
    exec(compile(source, "sample", "exec", dont_inherit=True), namespace)
    lines = {f"peer {line}" for line in ModuleFormat(source, namespace).lines}
    return Formats(VERSIONS | {name: VERSIONS[name] + 1 for name in raised}, lines)


@pytest.mark.costly
def test_formats_are_those_of_their_versions() -> None:
    recorded = formats.recorded()
    current = formats.current()
    formats.check_versioned(recorded, current)
    assert current.versions == recorded.versions, "run: python -m tests.support.project.formats"


@pytest.mark.parametrize(
    ("old", "new", "is_addition"),
    [
        ("type=Call", "type=Call | Ping", True),
        ("index: int = 0", "index: int = 0; more: int = 0", True),
        ("list[Vote]", "list[Vote]; required: int", False),
        ("voter: int = 0\n    index", "index: int = 0\n    voter", False),
        ("voter: int = 0", "voter: int = 1", False),
        ("term: int", "term: str", False),
        (">II", "<II", False),
        ('"votes"', '"ballots"', False),
        ('"identity"', '"joined"', False),
    ],
)
def test_change_needs_its_own_version_unless_it_only_adds(old: str, new: str, is_addition: bool) -> None:
    def is_accepted(*raised: str) -> bool:
        return not formats.unversioned(formats_of(SAMPLE), formats_of(SAMPLE.replace(old, new), *raised))

    assert not is_accepted() and not is_accepted("backup")
    assert is_accepted("peer")
    assert is_accepted("apply") == is_addition


def test_each_recorded_change_needs_another_version(tmp_path: Path) -> None:
    path = tmp_path / "formats.txt"
    path.write_text('versions {"peer": 1}\n+ peer call a\n')
    formats.record(Formats({"peer": 2}, {"peer call b"}), path)
    with pytest.raises(AssertionError, match=r"\+ peer call c  \(versions: peer\)"):
        formats.record(Formats({"peer": 2}, {"peer call c"}), path)
    assert formats.recorded(path) == Formats({"peer": 2}, {"peer call b"})
