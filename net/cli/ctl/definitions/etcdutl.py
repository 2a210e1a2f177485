"""Definitions of the commands and flags of etcdutl 3.7, which works offline on files."""

from __future__ import annotations

from typing import Final

from tercet.net.config.goflags.parser import Flag, bool_flag, text_flag

from .command import Command, Program
from .etcdctl import SNAPSHOT_FILES, WRITE_OUT, common_commands

_WAL_DIR: Final = text_flag("wal-dir", "WAL directory, if it is not inside the data directory", hidden=True)
_RECOVER_HELP: Final = """\
Recovers a cluster that has permanently lost a majority of its voters. If the
lost members can be started again, do that instead: it loses no write.
With peers, a node at a new address cannot vote either. Start all nodes with
equal peers first: the log of a moved node then names the one to recover.

Stop one surviving member, and pass its data directory. Run the command as the
owner of that directory. It compares the data with that of the members that
still run, and of any further directories, and shows what may be lost. It then
removes all other members from the newest directory. It changes nothing if the
cluster still has a quorum, or if a running member has newer data.

Afterward, start the member with its usual settings, and add new members.
See the runbook "Recover from a lost quorum"."""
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
    Command(
        "recover <data-dir>...",
        "Recovers a cluster that has permanently lost its quorum from one surviving member",
        "commands.recover:recover",
        long=_RECOVER_HELP,
        flags=(
            bool_flag("dry-run", "Only compare the survivors, and show what may be lost"),
            text_flag("wal-dir", "WAL directory, if it is not inside the data directory"),
            text_flag("cacert", "CA of the peer certificates, to query members that use TLS"),
            text_flag("cert", "This member's peer certificate"),
            text_flag("key", "The key of that certificate"),
            bool_flag("insecure-skip-tls-verify", "Do not verify the peer certificates. Weakens security."),
            bool_flag("skip-peer-check", "Do not query the other members. May split a working cluster."),
        ),
        hidden=True,
        is_ours=True,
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
