"""Definitions of the commands and flags of etcdutl (etcd 3.5), which works offline on files."""

from __future__ import annotations

from typing import Final

from tercet.net.cli.goflags.parser import Flag, bool_flag

from .command import Command, Program
from .completion import completion
from .etcdctl import COMPLETE, SNAPSHOT_FILES, help_command

__all__ = ["ETCDUTL"]

_restore, *others = SNAPSHOT_FILES
#: These flags exist in etcdutl 3.6 but not in etcdctl 3.4.
_AFTER_RESTORE: Final = (
    Flag("bump-revision", "int", 0, "How much to increase the latest revision after restore"),
    bool_flag(
        "mark-compacted",
        "Mark the latest revision after restore as the point of scheduled compaction"
        " (required if --bump-revision > 0, disallowed otherwise)",
    ),
)

ETCDUTL: Final = Program(
    Command(
        "etcdutl",
        "An administrative command line tool for etcd3.",
        children=(
            Command(
                "defrag",
                "Defragments the storage of the etcd",
                "commands.etcdutl:defrag",
                flags=(
                    Flag(
                        "data-dir",
                        "string",
                        "",
                        "Required. Defragments a data directory not in use by etcd.",
                    ),
                    Flag("wal-dir", "string", "", "WAL directory, if it is not inside the data directory."),
                ),
            ),
            Command(
                "snapshot <subcommand>",
                "Manages etcd node snapshots",
                children=(_restore._replace(flags=(*_restore.flags, *_AFTER_RESTORE)), *others),
            ),
            Command(
                "hashkv <filename>",
                "Prints the KV history hash of a given file",
                "commands.etcdutl:hashkv",
                flags=(Flag("rev", "int", 0, "maximum revision to hash (default: latest revision)"),),
            ),
            Command("version", "Prints the version of etcdutl", "commands.version_migrate:version"),
            help_command("etcdutl"),
            completion("etcdutl"),
            COMPLETE,
        ),
    ),
    version="3.5.0",
    api_version="3.5",
    flags=(
        Flag(
            "write-out",
            "string",
            "simple",
            "set the output format (fields, json, protobuf, simple, table)",
            "w",
        ),
    ),
    prefix="ETCDUTL",
)
