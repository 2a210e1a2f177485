"""The definition of ``machine``, a Tercet extension."""

from __future__ import annotations

from typing import Final

from tercet.net.config.goflags.parser import Flag, bool_flag, text_flag

from .command import Command

_PAGING: Final = (
    text_flag("after", "continue after this token, which the previous page has printed"),
    Flag("limit", "int", 100, "maximum number of results, 1 to 1000"),
)
_PREFIX: Final = text_flag("prefix", 'a whole key, as 17, or the first parts of tuple keys, as ["ann"]')
_JOB_SELECTION: Final = (
    text_flag("group", "only the jobs of this group"),
    text_flag("state", "only scheduled, ready, running or failed jobs"),
)
_PAUSED_GROUP: Final = text_flag("group", "this group instead of the whole table")
_BULK: Final = (
    "Keys are JSON, as 'machine jobs' shows them. Without keys, changes all jobs that 'machine jobs' lists\n"
    "for the same --state and --group, except those whose state changes meanwhile, and prints their count."
    "\n\nThat also requires the permission to list jobs. Each key succeeds or fails\n"
    "independently. Together with keys, --state is a condition. Quote a string key that looks\n"
    "like JSON twice: '\"17\"'."
)
_REPLACE: Final = bool_flag("replace", "first delete the data that the target name already has")

MACHINE: Final = Command(
    "machine <subcommand>",
    "Inspects and manages user state machines",
    long=(
        "Inspects and manages user state machines on any member, without running their code. Inspecting\n"
        "requires read permission on the prefix machine/NAME/. Use -w json for scripts.\n\n"
        "Programs get the same data from tercetpb.Machines/Inspect, or POST /v3/machine/inspect.\n\n"
        "'tercetctl call' lists the state machines and calls their methods."
    ),
    children=(
        Command(
            "show <name> [field]",
            "Shows the version, size and fields, or the items of one table",
            "commands.machine:show",
            long=(
                "Shows the active version, the size and the fields of a state machine. With a field,\n"
                "shows its value, or the items of a table in key order. Values are JSON, and a long\n"
                "one ends with '...(cut)'.\n\n"
                "Values appear as they are stored, so they may still need a conversion. With -w json, the\n"
                "progress of conversions is in 'rewrites'. In --prefix, the quotes of a string key are\n"
                "optional, and ann does not select anna.\n\n"
                "$ machine show counter\n$ machine show counter votes --limit 10"
            ),
            flags=(*_PAGING, _PREFIX),
            is_ours=True,
        ),
        Command(
            "jobs <name> <field>",
            "Lists the jobs of a job table, or explains why one is not running",
            "commands.machine:jobs",
            long=(
                "Lists jobs with their states, ages, obstacles, attempts, nodes and last errors. -w json\n"
                "adds their values. If --prefix selects one job, also explains why it is not running, and\n"
                "lists the workers that could take it. 'machine show' counts the jobs in each state.\n\n"
                "Jobs are in key order. With --state, scheduled jobs are sorted by due time, ready ones\n"
                "by label and group, and running ones by worker. The node is that of the running attempt,\n"
                "or else of the last failed one. Ages depend on this computer's clock.\n\n"
                "Warnings name the ten oldest cancelled tasks that still have a slot, and cover the first\n"
                "256 labels of ready jobs. With --group, and in 'machine groups', a page skips at most\n"
                "10,000 rows. It can therefore be empty, and still tell you to continue.\n\n"
                "$ machine jobs shop parcels --state failed\n$ machine jobs shop parcels --prefix 17"
            ),
            flags=(*_PAGING, _PREFIX, *_JOB_SELECTION),
            is_ours=True,
        ),
        Command(
            "workers <name> <field>", "Lists the workers of a job table", "commands.machine:workers",
            flags=_PAGING, is_ours=True,
        ),
        Command(
            "groups <name> <field>",
            "Lists the groups of a job table that are paused, or have their own limit or rate",
            "commands.machine:groups",
            flags=_PAGING,
            is_ours=True,
        ),
        Command(
            "pause-jobs <name> <field>",
            "Pauses a job table, or one of its groups",
            "commands.machine_jobs:pause_jobs",
            long=(
                "Starts no further job until 'machine resume-jobs'. Running tasks continue, and commands\n"
                "can still add jobs. Requires write permission on machine/NAME/FIELD.pause."
            ),
            flags=(_PAUSED_GROUP,),
            is_ours=True,
        ),
        Command(
            "resume-jobs <name> <field>",
            "Ends the pause of a job table, or of one of its groups",
            "commands.machine_jobs:resume_jobs",
            long=(
                "Ends the pause of a job table, or of one group. Each leaves the other as it is.\n"
                "Requires write permission on machine/NAME/FIELD.resume."
            ),
            flags=(_PAUSED_GROUP,),
            is_ours=True,
        ),
        Command(
            "retry-job <name> <field> [<key>...]",
            "Makes jobs ready now, with a new series of attempts",
            "commands.machine_jobs:retry_job",
            long=(
                "Makes jobs ready now, with a new series of attempts. Running jobs need --state running,\n"
                "which cancels their tasks. Requires write permission on machine/NAME/FIELD.retry.\n\n"
                f"{_BULK}\n\n"
                "$ machine retry-job shop parcels --state failed\n"
                "$ machine retry-job shop parcels 17 --state running"
            ),
            flags=_JOB_SELECTION,
            is_ours=True,
        ),
        Command(
            "fail-job <name> <field> [<key>...]",
            "Marks jobs as failed, and cancels their tasks",
            "commands.machine_jobs:fail_job",
            long=(
                "Marks jobs as failed, and cancels their tasks. The table's on_failure then runs for each.\n"
                f"Requires write permission on machine/NAME/FIELD.fail.\n\n{_BULK}"
            ),
            flags=_JOB_SELECTION,
            is_ours=True,
        ),
        Command(
            "delete-job <name> <field> [<key>...]",
            "Deletes jobs, and cancels their tasks",
            "commands.machine_jobs:delete_job",
            long=(
                "Deletes jobs in any state, and cancels their tasks. This cannot be undone.\n"
                f"Requires write permission on machine/NAME/FIELD.delete.\n\n{_BULK}"
            ),
            flags=_JOB_SELECTION,
            is_ours=True,
        ),
        Command(
            "timers <name>", "Lists the suspended and pending timers", "commands.machine:timers",
            flags=_PAGING, one_argument=True, is_ours=True,
        ),
        Command(
            "retry-timer <name> <timer>...",
            "Runs timers that have failed or are suspended again now",
            "commands.machine:retry_timer",
            long="Makes timers that have failed due now, with new retries. Requires the root role.",
            is_ours=True,
        ),
        Command(
            "cancel-timer <name> <timer>...",
            "Deletes timers without running their commands",
            "commands.machine:cancel_timer",
            long="Deletes pending or suspended timers without running them. Requires the root role.",
            is_ours=True,
        ),
        Command(
            "events <name>", "Lists the retained events, newest first", "commands.machine:events",
            flags=_PAGING, one_argument=True, is_ours=True,
        ),
        Command(
            "unsubscribe <name> <subscription>",
            "Removes a named subscription",
            "commands.machine:unsubscribe",
            long=(
                "Removes a named subscription and its position, so that its unacknowledged events are no\n"
                "longer retained. Stop its consumers first: the next one would create it again.\n"
                "'machine show' lists the subscriptions."
            ),
            is_ours=True,
        ),
        Command(
            "export <name> <file>",
            "Saves one consistent and complete state to a file",
            "commands.machine_lifecycle:export",
            long=(
                "Saves the fields, tables, timers, events and schema of a state machine as JSON Lines with\n"
                "a checksum. Calls continue meanwhile. The file - is standard output. Requires the root role."
            ),
            is_ours=True,
        ),
        Command(
            "import <file> [name]",
            "Loads an exported state, by default under its exported name",
            "commands.machine_lifecycle:import_",
            long=(
                "Verifies a file of 'machine export' and loads it. The state machine is unavailable until\n"
                "the import ends. Run the command again to finish an interrupted import, or abandon it with\n"
                "'machine delete'. The file - is standard input. Requires the root role."
                "\n\nThe file may be compressed with gzip, bzip2 or xz. Line ends, blank lines and a byte\n"
                "order mark do not affect the checksum. A target that has only its initial values is\n"
                "overwritten. An older state is upgraded as usual. The import is rejected if a deployed\n"
                "class cannot read the state. In a full database it stops: run it again once there is\n"
                "space."
            ),
            flags=(_REPLACE,),
            is_ours=True,
        ),
        Command(
            "rename <old> <new>",
            "Gives a stored state a new name",
            "commands.machine_lifecycle:rename",
            long=(
                "Gives a stored state a new name. It is unavailable meanwhile, and calls to the old name\n"
                "fail from then on. Permissions are not changed. Requires the root role."
                "\n\nA target that has data needs --replace. The rename is rejected if a deployed class\n"
                "cannot read the state. To undo it, rename the state back."
            ),
            flags=(_REPLACE,),
            is_ours=True,
        ),
        Command(
            "delete <name>",
            "Deletes a stored state, or abandons an import",
            "commands.machine_lifecycle:delete",
            long=(
                "Deletes the fields, tables, timers and events of a state machine, also in a full database.\n"
                "If its class is still deployed, it starts again with its initial values.\n"
                "Requires the root role."
            ),
            flags=(bool_flag("yes", "do not ask for confirmation"),),
            is_ours=True,
        ),
        Command(
            "reset-time",
            "Sets the replicated time back to the clocks of the members",
            "commands.machine:reset_time",
            long=(
                "Sets the replicated time of all state machines back to the clocks of the members, if it\n"
                "has run ahead. Correct the clocks first. Timers keep their remaining delays.\n"
                "Requires the root role."
            ),
            is_ours=True,
        ),
    ),
    hidden=True,  # abbreviations and suggestions must match etcdctl's
    is_ours=True,
)  # fmt: skip
