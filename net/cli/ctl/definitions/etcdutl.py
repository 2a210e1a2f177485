"""Definitions of the commands and flags of etcdutl 3.7, which works offline on files."""

from __future__ import annotations

from typing import Final

from tercet.net.flags.goflags.parser import Flag, bool_flag, text_flag

from .command import Command, Program
from .etcdctl import SNAPSHOT_FILES, WRITE_OUT, common_commands

__all__ = ["ETCDUTL"]

_WAL_DIR: Final = text_flag("wal-dir", "WAL directory, if it is not inside the data directory", hidden=True)
_COMMANDS: Final = (
    Command(
        "defrag",
        "Defragments the storage of the etcd",
        "commands.etcdutl:defrag",
        flags=(text_flag("data-dir", "Required. Defragments a data directory not in use by etcd."), _WAL_DIR),
        required=("data-dir",),
    ),
    Command("snapshot <subcommand>", "Manages etcd node snapshots", children=SNAPSHOT_FILES),
    Command(
        "hashkv <filename>",
        "Prints the KV history hash of a given file",
        "commands.etcdutl:hashkv",
        flags=(Flag("rev", "int", 0, "maximum revision to hash (default: latest revision)"),),
        one_argument=True,
    ),
    Command(
        "migrate",
        "Migrates schema of etcd data dir files to make them compatible with different etcd version",
        "commands.etcdutl:migrate",
        flags=(
            text_flag("data-dir", "Path to the etcd data dir"),
            bool_flag(
                "force", "Ignore migration failure and forcefully override storage version. Not recommended."
            ),
            text_flag(
                "target-version",
                "Target etcd version to migrate contents of data dir."
                ' Minimal value 3.5. Format "X.Y" for example 3.6.',
            ),
        ),
        required=("data-dir", "target-version"),
    ),
    *common_commands("etcdutl"),
)

ETCDUTL: Final = Program(
    Command("etcdutl", "An administrative command line tool for etcd3.", children=_COMMANDS),
    flags=(
        Flag(
            "timeout",
            "duration",
            10.0,
            "time to wait to obtain a file lock on db file, 0 to block indefinitely",
        ),
        WRITE_OUT,
    ),
    prefix="ETCDUTL",
)
