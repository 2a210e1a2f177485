"""The definition of ``revert``, a Tercet extension."""

from __future__ import annotations

from typing import Final

from tercet.net.config.goflags.parser import Flag, bool_flag, text_flag

from .command import Command

REVERT: Final = Command(
    "revert <prefix>",
    "Restores the keys of a prefix from an earlier revision or a snapshot",
    "commands.revert:revert",
    long=(
        "Lists the keys that it would create, update and delete so that the prefix equals an earlier\n"
        "revision, and makes these changes after confirmation. Keys that were created since are deleted.\n"
        'The prefix "" selects all keys. A key that changes after the preview is left as it is, and so is\n'
        "a key that has or had a lease. After an interruption, run the command again.\n\n"
        "To resume, pass the --keep-changes-after that the first preview has printed. Without --yes and\n"
        "without a terminal, the command only prints the preview. During an outage, it retries for 6 times\n"
        "--command-timeout. A line that starts with 'check' names a key that another client has created and\n"
        "deleted while the response to its restore was lost. The restored values count toward the quota.\n\n"
        "The earlier keys and values are stored in a temporary file in $TMPDIR.\n\n"
        "The exit status is 0 if the prefix equals the earlier revision, and 7 if some keys were left.\n\n"
        "$ revert app/ --to-revision 41\n"
        "$ revert app/ --from-snapshot backup.db"
    ),
    flags=(
        text_flag("from-snapshot", "snapshot file of Tercet or etcd to take the keys from"),
        Flag(
            "keep-changes-after",
            "int",
            0,
            "leave keys that changed after this revision of the cluster (default: that of the preview)",
        ),
        Flag("to-revision", "int", 0, "revision to restore (default with --from-snapshot: its latest)"),
        bool_flag("yes", "do not ask for confirmation"),
    ),
    hidden=True,  # abbreviations and suggestions must match etcdctl's
    is_ours=True,
)
