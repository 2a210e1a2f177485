"""Definitions of etcdctl's v3 commands and flags.

Usage lines and descriptions match etcd 3.7. Commands and flags that only older releases have are accepted
but hidden. Tercet's own commands have a separate section in the help.
"""

from __future__ import annotations

from typing import Final

from tercet.net.config.goflags.parser import Flag, bool_flag, text_flag

from .auth import AUTH, ROLE, USER
from .command import Command, Program, group
from .machine import MACHINE
from .register import REGISTER
from .revert import REVERT
from .served import SERVED
from .top import TOP

WRITE_OUT: Final = text_flag(
    "write-out", "set the output format (fields, json, protobuf, simple, table)", "simple", "w"
)
GLOBAL: Final = (
    text_flag(
        "auth-jwt-token",
        "JWT token used for authentication (if this option is used, --user and --password should not be set)",
    ),
    Flag(
        "max-recv-bytes",
        "int",
        0,
        'client-side response receive limit in bytes (if 0, it defaults to "math.MaxInt32")',
    ),
    Flag(
        "max-request-bytes",
        "int",
        0,
        "client-side request send limit in bytes (if 0, it defaults to 2.0 MiB (2 * 1024 * 1024).)",
    ),
    text_flag("cacert", "verify certificates of TLS-enabled secure servers using this CA bundle"),
    text_flag("cert", "identify secure client using this TLS certificate file"),
    Flag("command-timeout", "duration", 5.0, "timeout for short running command (excluding dial timeout)"),
    bool_flag("debug", "enable client-side debug logging"),
    Flag("dial-timeout", "duration", 2.0, "dial timeout for client connections"),
    text_flag(
        "discovery-srv", "domain name to query for SRV records describing cluster endpoints", short="d"
    ),
    text_flag("discovery-srv-name", "service name to query when using DNS discovery"),
    Flag("endpoints", "strings", ("127.0.0.1:2379",), "gRPC endpoints"),
    bool_flag("hex", "print byte strings as hex encoded strings"),
    bool_flag("insecure-discovery", "accept insecure SRV records describing cluster endpoints", True),
    bool_flag(
        "insecure-skip-tls-verify",
        "skip server certificate verification"
        " (CAUTION: this option should be enabled only for testing purposes)",
    ),
    bool_flag("insecure-transport", "disable transport security for client connections", True),
    Flag("keepalive-time", "duration", 2.0, "keepalive time for client connections"),
    Flag("keepalive-timeout", "duration", 6.0, "keepalive timeout for client connections"),
    text_flag("key", "identify secure client using this TLS key file"),
    text_flag(
        "password",
        "password for authentication (if this option is used, --user option shouldn't include password)",
    ),
    text_flag("user", "username[:password] for authentication (prompt if password is not supplied)"),
    WRITE_OUT,
)

_KEY_VALUE: Final = (
    Command(
        "get [options] <key> [range_end]",
        "Gets the key or a range of keys",
        "commands.kv:get",
        flags=(
            text_flag("consistency", "Linearizable(l) or Serializable(s)", "l"),
            bool_flag("count-only", "Get only the count"),
            bool_flag(
                "from-key", "Get keys that are greater than or equal to the given key using byte compare"
            ),
            bool_flag("keys-only", "Get only the keys"),
            Flag("limit", "int", 0, "Maximum number of results"),
            Flag("max-create-rev", "int", 0, "Maximum create revision"),
            Flag("max-mod-rev", "int", 0, "Maximum modification revision"),
            Flag("min-create-rev", "int", 0, "Minimum create revision"),
            Flag("min-mod-rev", "int", 0, "Minimum modification revision"),
            bool_flag("stream", "Use the RangeStream RPC"),
            text_flag("order", "Order of results; ASCEND or DESCEND (ASCEND by default)"),
            bool_flag("prefix", "Get keys with matching prefix"),
            bool_flag("print-value-only", 'Only write values when using the "simple" output format'),
            Flag("rev", "int", 0, "Specify the kv revision"),
            text_flag("sort-by", "Sort target; CREATE, KEY, MODIFY, VALUE, or VERSION"),
        ),
    ),
    Command(
        "put [options] <key> <value> (<value> can also be given from stdin)",
        "Puts the given key into the store",
        "commands.kv:put",
        long=(
            "\nPuts the given key into the store.\n\n"
            "When <value> begins with '-', <value> is interpreted as a flag.\n"
            "Insert '--' for workaround:\n\n"
            "$ put <key> -- <value>\n$ put -- <key> <value>\n\n"
            "If <value> isn't given as a command line argument and '--ignore-value' is not specified,\n"
            "this command tries to read the value from standard input.\n\n"
            "If <lease> isn't given as a command line argument and '--ignore-lease' is not specified,\n"
            "this command tries to read the value from standard input.\n\n"
            "For example,\n$ cat file | put <key>\nwill store the content of the file to <key>."
        ),
        flags=(
            bool_flag("ignore-lease", "updates the key using its current lease"),
            bool_flag("ignore-value", "updates the key using its current value"),
            text_flag("lease", "lease ID (in hexadecimal) to attach to the key", "0"),
            bool_flag("prev-kv", "return the previous key-value pair before modification"),
        ),
    ),
    Command(
        "del [options] <key> [range_end]",
        "Removes the specified key or range of keys [key, range_end)",
        "commands.kv:delete",
        flags=(
            bool_flag(
                "from-key", "delete keys that are greater than or equal to the given key using byte compare"
            ),
            bool_flag("prefix", "delete keys with matching prefix"),
            bool_flag("prev-kv", "return deleted key-value pairs"),
            bool_flag("range", "delete range of keys"),
        ),
    ),
    Command(
        "txn [options]",
        "Txn processes all the requests in one transaction",
        "commands.txn:txn",
        long=(
            "Reads a transaction from standard input: the comparisons, the requests to run if all of them\n"
            "hold, and the requests to run otherwise. An empty line ends each part. For example:\n\n"
            'mod("lock") = "0"\n\nput lock mine\n\nget lock'
        ),
        flags=(bool_flag("interactive", "Input transaction in interactive mode", short="i"),),
    ),
    Command(
        "compaction [options] <revision>",
        "Compacts the event history in etcd",
        "commands.kv:compaction",
        flags=(
            bool_flag("physical", "'true' to wait for compaction to physically remove all old revisions"),
        ),
    ),
)


def _simple_list(what: str, items: str) -> str:
    return (
        f"When --write-out is set to simple, this command prints out comma-separated {what} lists for each"
        f" endpoint.\nThe items in the lists are {items}."
    )


_CLUSTER: Final = (
    group(
        "alarm <subcommand>",
        "Alarm related commands",
        Command("disarm", "Disarms all alarms", "commands.cluster:alarm_disarm"),
        Command("list", "Lists all alarms", "commands.cluster:alarm_list"),
    ),
    Command(
        "defrag",
        "Defragments the storage of the etcd members with given endpoints",
        "commands.endpoint:defrag",
        flags=(
            bool_flag("cluster", "use all endpoints from the cluster member list"),
            text_flag("data-dir", "defragment a data directory not in use by etcd.", hidden=True),
            text_flag("wal-dir", "WAL directory, if it is not inside the data directory", hidden=True),
        ),
    ),
    group(
        "endpoint <subcommand>",
        "Endpoint related commands",
        Command(
            "health",
            "Checks the healthiness of endpoints specified in `--endpoints` flag",
            "commands.endpoint:health",
        ),
        Command(
            "status",
            "Prints out the status of endpoints specified in `--endpoints` flag",
            "commands.endpoint:status",
            long=_simple_list(
                "status",
                "endpoint, ID, version, db size, is leader, is learner, raft term, raft index,"
                " raft applied index, errors",
            ),
        ),
        Command(
            "hashkv",
            "Prints the KV history hash for each endpoint in --endpoints",
            "commands.endpoint:hashkv",
            flags=(Flag("rev", "int", 0, "maximum revision to hash (default: latest revision)"),),
        ),
        inherited=(bool_flag("cluster", "use all endpoints from the cluster member list"),),
    ),
    group(
        "downgrade <TARGET_VERSION>",
        "Downgrade related commands",
        Command(
            "validate <TARGET_VERSION>",
            "Validate downgrade capability before starting downgrade",
            "commands.cluster:downgrade",
        ),
        Command(
            "enable <TARGET_VERSION>", "Start a downgrade action to cluster", "commands.cluster:downgrade"
        ),
        Command("cancel", "Cancel the ongoing downgrade action to cluster", "commands.cluster:downgrade"),
    ),
    Command(
        "move-leader <transferee-member-id>",
        "Transfers leadership to another etcd cluster member.",
        "commands.cluster:move_leader",
    ),
)

_STREAMS: Final = (
    Command(
        "watch [options] [key or prefix] [range_end] [--] [exec-command arg1 arg2 ...]",
        "Watches events stream on keys or prefixes",
        "commands.watch:watch",
        flags=(
            bool_flag("interactive", "Interactive mode", short="i"),
            bool_flag("prefix", "Watch on a prefix if prefix is set"),
            bool_flag("prev-kv", "get the previous key-value pair before the event happens"),
            bool_flag("progress-notify", "get periodic watch progress notification from server"),
            Flag("rev", "int", 0, "Revision to start watching"),
        ),
    ),
    group(
        "lease <subcommand>",
        "Lease related commands",
        Command("grant <ttl>", "Creates leases", "commands.lease:grant"),
        Command("revoke <leaseID>", "Revokes leases", "commands.lease:revoke"),
        Command(
            "timetolive <leaseID> [options]",
            "Get lease information",
            "commands.lease:time_to_live",
            flags=(bool_flag("keys", "Get keys attached to this lease"),),
        ),
        Command("list", "List all active leases", "commands.lease:list_all"),
        Command(
            "keep-alive [options] <leaseID>",
            "Keeps leases alive (renew)",
            "commands.lease_keep_alive:keep_alive",
            flags=(
                bool_flag("once", "Resets the keep-alive time to its original value and exits immediately"),
            ),
        ),
    ),
)

_MEMBER: Final = group(
    "member <subcommand>",
    "Membership related commands",
    Command(
        "add <memberName> [options]",
        "Adds a member into the cluster",
        "commands.member:add",
        flags=(
            bool_flag("learner", "indicates if the new member is raft learner"),
            text_flag("peer-urls", "comma separated peer URLs for the new member."),
        ),
    ),
    Command("remove <memberID>", "Removes a member from the cluster", "commands.member:remove"),
    Command(
        "update <memberID> [options]",
        "Updates a member in the cluster",
        "commands.member:update",
        flags=(text_flag("peer-urls", "comma separated peer URLs for the updated member."),),
    ),
    Command(
        "list",
        "Lists all members in the cluster",
        "commands.member:list_all",
        long=_simple_list("member", "ID, Status, Name, Peer Addrs, Client Addrs, Is Learner"),
        flags=(text_flag("consistency", "Linearizable(l) or Serializable(s)", "l"),),
    ),
    Command(
        "promote <memberID>",
        "Promotes a non-voting member in the cluster",
        "commands.member:promote",
        long="Promotes a non-voting learner member to a voting one in the cluster.",
    ),
)

_RESTORE: Final = (
    Flag("bump-revision", "uint", 0, "How much to increase the latest revision after restore"),
    bool_flag(
        "mark-compacted",
        "Mark the latest revision after restore as the point of scheduled compaction"
        " (required if --bump-revision > 0, disallowed otherwise)",
    ),
    Flag(  # without effect: the restore streams the file and does not map it
        "initial-memory-map-size",
        "uint",
        10 << 30,
        "Initial memory map size of the database in bytes. It uses the default value if not defined or"
        " defined to 0",
    ),
    text_flag("data-dir", "Path to the output data directory"),
    text_flag(
        "initial-advertise-peer-urls",
        "List of this member's peer URLs to advertise to the rest of the cluster",
        "http://localhost:2380",
    ),
    text_flag(
        "initial-cluster",
        "Initial cluster configuration for restore bootstrap",
        "default=http://localhost:2380",
    ),
    text_flag(
        "initial-cluster-token",
        "Initial cluster token for the etcd cluster during restore bootstrap",
        "etcd-cluster",
    ),
    text_flag("name", "Human-readable name for this member", "default"),
    bool_flag(
        "skip-hash-check", "Ignore snapshot integrity hash value (required if copied from data directory)"
    ),
    text_flag("wal-dir", "Path to the WAL directory (use --data-dir if none given)"),
)

SNAPSHOT_FILES: Final = (
    Command(
        "restore <filename> --data-dir {output dir} [options]",
        "Restores an etcd member snapshot to an etcd directory",
        "commands.snapshot_restore:restore",
        flags=_RESTORE,
    ),
    Command(
        "status <filename>",
        "Gets backend snapshot status of a given file",
        "commands.snapshot_status:status",
        long=_simple_list("status", "hash, revision, total keys, total size"),
    ),
)

_COPIES: Final = (
    Command(
        "snapshot <subcommand>",
        "Manages etcd node snapshots",
        children=(
            Command(
                "save <filename>",
                "Stores an etcd node backend snapshot to a given file",
                "commands.snapshot_save:save",
                long="Stores an etcd node backend snapshot to a given file\n\n"
                "The file includes every write that was acknowledged before the command began, or the\n"
                "command fails. With --allow-stale, it saves the member's state without a quorum, and\n"
                "prints its revision.\n\n"
                "A learner of etcd cannot confirm that it is current, so choose a voter there. The command\n"
                "fails on a member that a CORRUPT alarm names, unless you pass --allow-stale. An alarm for\n"
                "member 0 names none. The file is written as <filename>.part, verified, and then renamed.\n"
                "Standard output (-) or a pipe gets the snapshot once it is verified, from a file in\n"
                "TMPDIR. The command fails if the member makes no progress for 30 s. An explicit\n"
                "--command-timeout limits the whole download.",
                flags=(bool_flag("allow-stale", "Save the member's state without a quorum", hidden=True),),
            ),
            *(command._replace(hidden=True) for command in SNAPSHOT_FILES),
        ),
    ),
    Command(
        "make-mirror [options] <destination>",
        "Makes a mirror at the destination etcd cluster",
        "commands.make_mirror:make_mirror",
        flags=(
            text_flag(
                "dest-cacert", "Verify certificates of TLS enabled secure servers using this CA bundle"
            ),
            text_flag(
                "dest-cert",
                "Identify secure client using this TLS certificate file for the destination cluster",
            ),
            bool_flag("dest-insecure-transport", "Disable transport security for client connections", True),
            text_flag("dest-key", "Identify secure client using this TLS key file"),
            text_flag(
                "dest-password",
                "Destination password for authentication"
                " (if this option is used, --user option shouldn't include password)",
            ),
            text_flag(
                "dest-prefix",
                "destination prefix to mirror a prefix to a different prefix in the destination cluster",
            ),
            text_flag(
                "dest-user",
                "Destination username[:password] for authentication (prompt if password is not supplied)",
            ),
            Flag(
                "max-txn-ops",
                "uint",
                128,
                "Maximum number of operations permitted in a transaction during syncing updates.",
            ),
            bool_flag("no-dest-prefix", "mirror key-values to the root of the destination cluster"),
            text_flag("prefix", "Key-value prefix to mirror"),
            Flag("rev", "int", 0, "Specify the kv revision to start to mirror"),
        ),
    ),
    Command(
        "migrate",
        "Migrates keys in a v2 store to a mvcc store",
        "commands.version_migrate:migrate",
        flags=(
            text_flag("data-dir", "Path to the data directory"),
            bool_flag("no-ttl", "Do not convert TTL keys"),
            text_flag("transformer", "Path to the user-provided transformer program"),
            text_flag("wal-dir", "Path to the WAL directory"),
        ),
        hidden=True,
    ),
    Command(
        "lock <lockname> [exec-command arg1 arg2 ...]",
        "Acquires a named lock",
        "commands.lock:lock",
        flags=(Flag("ttl", "int", 10, "timeout for session"),),
        holds_signals=True,
    ),
    Command(
        "elect <election-name> [proposal]",
        "Observes and participates in leader election",
        "commands.lock:elect",
        flags=(bool_flag("listen", "observation mode", short="l"),),
        holds_signals=True,
    ),
)

_CALL: Final = Command(
    "call [machine.method] [argument ...]",
    "Calls a user state machine",
    "commands.call:call",
    long=(
        "Calls a command or query of a state machine that the members loaded with --machine.\nWithout "
        "arguments, lists the available methods. Arguments are parsed as JSON, or else as text;\nto pass "
        "text that looks like a number, such as 123 below, quote it as a JSON string:\n\n$ call "
        "counter.add 3\n$ call counter.add -- -3\n$ call jobs.add '\"123\"' '{\"tries\": 1}'"
    ),
    hidden=True,  # abbreviations and suggestions must match etcdctl's
    is_ours=True,
)


def _check_flags(kind: str, prefix: str, load_note: str = "") -> tuple[Flag, ...]:
    """Return the flags of a ``check`` subcommand. ``prefix`` is the default of ``--prefix``."""
    return (
        bool_flag("auto-compact", "Compact storage with last revision after test is finished."),
        bool_flag("auto-defrag", "Defragment storage after test is finished."),
        text_flag(
            "load",
            f"The {kind} check's workload model."
            f" Accepted workloads: s(small), m(medium), l(large), xl(xLarge){load_note}",
            "s",
        ),
        text_flag("prefix", f"The prefix for writing the {kind} check's keys.", prefix),
    )


_CHECK: Final = group(
    "check <subcommand>",
    "commands for checking properties of the etcd cluster",
    Command(
        "perf [options]",
        "Check the performance of the etcd cluster",
        "commands.check:perf",
        flags=_check_flags(
            "performance",
            "/etcdctl-check-perf/",
            ". Different workload models use different configurations in terms of number of clients and"
            " expected throughput.",
        ),
    ),
    Command(
        "datascale [options]",
        "Check the memory usage of holding data for different workloads on a given server endpoint.",
        "commands.check:datascale",
        long=(
            "If no endpoint is provided, localhost will be used."
            " If multiple endpoints are provided, first endpoint will be used."
        ),
        flags=_check_flags("datascale", "/etcdctl-check-datascale/"),
    ),
)


def common_commands(program: str) -> tuple[Command, ...]:
    """Return the commands that both programs have."""
    return (
        Command("version", f"Prints the version of {program}", "commands.version_migrate:version"),
        Command(
            "help [command]",
            "Help about any command",
            "commands.help:help",
            long=(
                "Help provides help for any command in the application.\n"
                f"Simply type {program} help [path to command] for full details."
            ),
        ),
        Command(
            "completion [bash|zsh|fish|powershell]",
            "Generate completion script",
            "commands.completion:script",
            long=(
                "Prints a completion script. Load it in the shell's startup file:\n\n"
                f"  bash, zsh:   source <({program} completion bash)  # or zsh\n"
                f"  fish:        {program} completion fish | source\n"
                f"  PowerShell:  {program} completion powershell | Out-String | Invoke-Expression"
            ),
            plain_usage=True,
            one_argument=True,
        ),
        # The completion scripts call it with the arguments typed so far.
        Command("__complete", "", "commands.completion:complete", raw_arguments=True, hidden=True),
    )


ETCDCTL: Final = Program(
    Command(
        "etcdctl",
        "A simple command line client for etcd3.",
        children=(
            *_KEY_VALUE, *_CLUSTER, *_STREAMS, _MEMBER, *_COPIES, AUTH, USER, ROLE, _CHECK, _CALL, REGISTER,
            MACHINE, REVERT, SERVED, TOP,
            Command("options", "Show the global command-line flags", "commands.help:options"),
            *common_commands("etcdctl"),
        ),
    ),
    flags=GLOBAL,
    prefix="ETCDCTL",
    groups=(
        ("Key-value commands", "compaction del get lease put txn watch"),
        ("Cluster maintenance commands", "alarm defrag downgrade endpoint member move-leader snapshot"),
        ("Concurrency commands", "elect lock"),
        ("Authentication commands", "auth role user"),
        ("Utility commands", "check completion help make-mirror options version"),
    ),
    data_commands=(
        "get", "put", "del", "txn", "watch", "lock", "elect", "call", "revert", "served", "machine show",
        "machine jobs", "machine workers", "machine groups", "machine timers", "machine events",
    ),
)  # fmt: skip
