"""Definitions of the v2 commands and flags of etcdctl 3.4, in help text order."""

from __future__ import annotations

from typing import Final

from ...config.goflags.parser import Flag, bool_flag, text_flag
from ..ctl.definitions.command import Command, Program

_TTL: Final = Flag("ttl", "int", 0, "key time-to-live in seconds")
_SORT: Final = bool_flag("sort", "returns result in sorted order")
_QUORUM: Final = bool_flag("quorum", "require quorum for get request", short="q")
_AFTER: Final = Flag("after-index", "int", 0, "watch after the given index")
_ROLES: Final = Flag("roles", "strings", (), "List of roles to grant or revoke", parse=lambda role: (role,))

GLOBAL_FLAGS: Final = (
    bool_flag("debug", "output cURL commands which can be used to reproduce the request"),
    bool_flag("no-sync", "don't synchronize cluster information before sending request"),
    text_flag(
        "output", "output response in the given format (`simple`, `extended` or `json`)", "simple", "o"
    ),
    text_flag(
        "discovery-srv", "domain name to query for SRV records describing cluster endpoints", short="D"
    ),
    bool_flag("insecure-discovery", "accept insecure SRV records describing cluster endpoints"),
    text_flag("peers", 'DEPRECATED - "--endpoints" should be used instead', short="C"),
    text_flag("endpoint", 'DEPRECATED - "--endpoints" should be used instead'),
    text_flag(
        "endpoints",
        "a comma-delimited list of machine addresses in the cluster"
        ' (default: "http://127.0.0.1:2379,http://127.0.0.1:4001")',
    ),
    text_flag("cert-file", "identify HTTPS client using this SSL certificate file"),
    text_flag("key-file", "identify HTTPS client using this SSL key file"),
    text_flag("ca-file", "verify certificates of HTTPS-enabled servers using this CA bundle"),
    text_flag("username", "provide username[:password] and prompt if password is not supplied.", short="u"),
    Flag("timeout", "duration", 2.0, "connection timeout per request"),
    Flag("total-timeout", "duration", 5.0, "timeout for the command execution (except watch)"),
)

_KEYS: Final = (
    Command(
        "mk <key> <value>",
        "make a new key with a given value",
        "keys:mk",
        flags=(bool_flag("in-order", "create in-order key under directory <key>"), _TTL),
    ),
    Command("mkdir <key>", "make a new directory", "keys:mkdir", flags=(_TTL,)),
    Command(
        "rm <key>",
        "remove a key or a directory",
        "keys:rm",
        flags=(
            bool_flag("dir", "removes the key if it is an empty directory or a key-value pair"),
            bool_flag("recursive", "removes the key and all child keys(if it is a directory)", short="r"),
            text_flag("with-value", "previous value"),
            Flag("with-index", "int", 0, "previous index"),
        ),
    ),
    Command("rmdir <key>", "removes the key if it is an empty directory or a key-value pair", "keys:rmdir"),
    Command("get <key>", "retrieve the value of a key", "keys:get", flags=(_SORT, _QUORUM)),
    Command(
        "ls [key]",
        "retrieve a directory",
        "keys:ls",
        flags=(
            _SORT,
            bool_flag("recursive", "returns all key names recursively for the given path", short="r"),
            bool_flag("p", "append slash (/) to directories"),
            _QUORUM,
        ),
    ),
    Command(
        "set <key> <value>",
        "set the value of a key",
        "keys:set_value",
        long=(
            "Set sets the value of a key.\n\n"
            "When <value> begins with '-', <value> is interpreted as a flag.\n"
            "Insert '--' for workaround:\n\n"
            "$ set -- <key> <value>"
        ),
        flags=(
            _TTL,
            text_flag("swap-with-value", "previous value"),
            Flag("swap-with-index", "int", 0, "previous index"),
        ),
    ),
    Command(
        "setdir <key>",
        "create a new directory or update an existing directory TTL",
        "keys:setdir",
        flags=(_TTL,),
    ),
    Command(
        "update <key> <value>", "update an existing key with a given value", "keys:update", flags=(_TTL,)
    ),
    Command("updatedir <key> <value>", "update an existing directory", "keys:updatedir", flags=(_TTL,)),
    Command(
        "watch <key>",
        "watch a key for changes",
        "watch:watch",
        flags=(
            bool_flag("forever", "forever watch a key until CTRL+C", short="f"),
            _AFTER,
            bool_flag("recursive", "returns all values for key and child keys", short="r"),
        ),
    ),
    Command(
        "exec-watch <key> <command> [args...]",
        "watch a key for changes and exec an executable",
        "watch:exec_watch",
        flags=(_AFTER, bool_flag("recursive", "watch all values for key and child keys", short="r")),
    ),
)

_MEMBER: Final = Command(
    "member",
    "member add, remove and list subcommands",
    children=(
        Command("list  ", "enumerate existing cluster members", "members:list_members"),
        Command("add <name> <peerURL>", "add a new member to the etcd cluster", "members:add"),
        Command("remove <memberID>", "remove an existing member from the etcd cluster", "members:remove"),
        Command(
            "update <memberID> <peerURLs>", "update an existing member in the etcd cluster", "members:update"
        ),
    ),
)

_USER: Final = Command(
    "user",
    "user add, grant and revoke subcommands",
    children=(
        Command("add <user>", "add a new user for the etcd cluster", "auth:add_user"),
        Command("get <user>", "get details for a user", "auth:get_user"),
        Command("list <user>", "list all current users", "auth:list_users"),
        Command("remove <user>", "remove a user for the etcd cluster", "auth:remove_user"),
        Command("grant <user>", "grant roles to an etcd user", "auth:grant_user", flags=(_ROLES,)),
        Command("revoke <user>", "revoke roles for an etcd user", "auth:revoke_user", flags=(_ROLES,)),
        Command("passwd <user>", "change password for a user", "auth:change_password"),
    ),
)


def _permission_flags(verb: str, done: str, kinds: tuple[str, str, str]) -> tuple[Flag, ...]:
    read, write, both = kinds
    return (
        text_flag("path", f"Path {done} for the role to access"),
        bool_flag("read", f"{verb} {read} access"),
        bool_flag("write", f"{verb} {write} access"),
        bool_flag("readwrite", f"{verb} {both} access", short="rw"),
    )


_ROLE: Final = Command(
    "role",
    "role add, grant and revoke subcommands",
    children=(
        Command("add <role> ", "add a new role for the etcd cluster", "auth:add_role"),
        Command("get <role>", "get details for a role", "auth:get_role"),
        Command("list  ", "list all roles", "auth:list_roles"),
        Command("remove <role>", "remove a role from the etcd cluster", "auth:remove_role"),
        Command(
            "grant <role>",
            "grant path matches to an etcd role",
            "auth:grant_role",
            flags=_permission_flags("Grant", "granted", ("read-only", "write-only", "read-write")),
        ),
        Command(
            "revoke <role>",
            "revoke path matches for an etcd role",
            "auth:revoke_role",
            flags=_permission_flags("Revoke", "revoked", ("read", "write", "read-write")),
        ),
    ),
)

_AUTH: Final = Command(
    "auth",
    "overall auth controls",
    children=(
        Command("enable  ", "enable auth access controls", "auth:enable"),
        Command("disable  ", "disable auth access controls", "auth:disable"),
    ),
)

ETCDCTL_V2: Final = Program(
    Command(
        "etcdctl",
        "A simple command line client for etcd.",
        children=(
            Command(
                "backup  ",
                "backup an etcd directory",
                "backup:backup",
                flags=(
                    text_flag("data-dir", "Path to the etcd data dir"),
                    text_flag("wal-dir", "Path to the etcd wal dir"),
                    text_flag("backup-dir", "Path to the backup dir"),
                    text_flag("backup-wal-dir", "Path to the backup wal dir"),
                    bool_flag("with-v3", "Backup v3 backend data"),
                ),
            ),
            Command(
                "cluster-health  ",
                "check the health of the etcd cluster",
                "members:cluster_health",
                flags=(
                    bool_flag("forever", "forever check the health every 10 second until CTRL+C", short="f"),
                ),
            ),
            *_KEYS,
            _MEMBER,
            _USER,
            _ROLE,
            _AUTH,
            Command("help [command]", "Shows a list of commands or help for one command", aliases=("h",)),
        ),
    ),
    version="3.4.23",
    flags=GLOBAL_FLAGS,
    prefix="ETCDCTL",
    data_commands=("get", "ls", "mk", "rm", "rmdir", "set", "update", "watch", "exec-watch"),
)
