"""The table of side files: their bytes, and what a missing or damaged one means."""

from __future__ import annotations

import re
from zlib import crc32

import pytest

from tercet.core.errors import Corruption
from tercet.core.incarnation import NO_INCARNATION
from tercet.core.repair import StoredVoter
from tercet.core.stored_identity import StoredIdentity
from tercet.net.config import side_files
from tercet.net.config.data_directory import DataDirectory
from tercet.net.config.side_files import SideFile, StoredFormat, StoredPeers

from tests.support.paths import ROOT
from tests.support.project.sources import PACKAGES, python_files
from tests.support.simulated_host import run_in_world

FILES = {file.name: file for file in vars(side_files).values() if isinstance(file, SideFile)}
#: By name: a content, the start of its bytes, and whether damage raises an error.
ROWS = {
    "format": (StoredFormat(b"6", "1.0"), b"6\n1.0\n", None),  # see test_format.py
    "identity": (StoredIdentity(token="t"), b'{"token":"t"}', True),
    "peers": (StoredPeers("a", {"a": "url"}), b'{"name":"a","peers":{"a":"url"}}', False),
    "voter": (StoredVoter(1, 2, NO_INCARNATION), b'{"cluster_id":1,"member_id":2,', False),
    "vote-promise": (1000, b"1000\n", True),
    "start-count": (3, b"3\n", True),
    "revision-samples": (((2.0, 5),), bytes.fromhex("b2af492040000000000000000000000000000005"), True),
}


@pytest.mark.parametrize("name", FILES)
def test_file_keeps_its_bytes_and_its_meaning_when_missing_or_damaged(name):
    content, start, raises = ROWS[name]
    file = FILES[name]
    path = f"/data/member/{name}"

    async def test(world):
        directory = DataDirectory(world, "/data")
        assert not directory.read(file) or directory.read(file) == StoredIdentity()
        world.disk.make_dirs("/data/member")
        directory.write(file, content)
        assert world.disk.read(path).startswith(start)
        assert directory.read(file) == content
        for damaged in (b"", b"\xff" * 20, bytes(19), b"-1", b"{"):
            world.disk.write_atomic(path, damaged)
            if raises:
                with pytest.raises(Corruption, match=path):
                    directory.read(file)
            elif raises is False:
                assert directory.read(file) is None

    run_in_world(test)


def test_samples_with_a_wrong_checksum_or_a_partial_one_are_damaged():
    intact = ROWS["revision-samples"][1]
    partial = intact[4:-1]
    for damaged in (intact[:-1] + b"\6", crc32(partial).to_bytes(4) + partial):
        with pytest.raises(ValueError, match="checksum or the length"):
            side_files.REVISION_SAMPLES.decode(damaged)


def test_only_one_module_spells_the_directory_member():
    as_path = re.compile(r'(join|Path)\([^)\n]*"member"|/ "member"|[}"*]/member\b|"member" in ')
    texts = {path: path.read_text() for package in PACKAGES for path in python_files(package)}
    spellers = [
        path for path, text in texts.items() if re.search('["/]member', text) and as_path.search(text)
    ]
    assert spellers == [ROOT / "core/data_paths.py"]
