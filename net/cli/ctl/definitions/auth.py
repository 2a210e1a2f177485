"""Definitions of etcdctl's user, role and auth commands. See ``etcdctl``."""

from __future__ import annotations

from typing import Final

from tercet.net.config.goflags.parser import bool_flag, text_flag

from .command import Command, group

AUTH: Final = group(
    "auth <enable or disable>",
    "Enable or disable authentication",
    Command("enable", "Enables authentication", "commands.auth:enable"),
    Command("disable", "Disables authentication", "commands.auth:disable"),
    Command("status", "Returns authentication status", "commands.auth:status"),
)

USER: Final = group(
    "user <subcommand>",
    "User related commands",
    Command(
        "add <user name or user:password> [options]",
        "Adds a new user",
        "commands.auth:user_add",
        flags=(
            bool_flag("interactive", "Read password from stdin instead of interactive terminal", True),
            text_flag("new-user-password", "Supply password from the command line flag"),
            bool_flag("no-password", "Create a user without password (CN based auth only)"),
        ),
    ),
    Command("delete <user name>", "Deletes a user", "commands.auth:user_delete"),
    Command(
        "get <user name> [options]",
        "Gets detailed information of a user",
        "commands.auth:user_get",
        flags=(bool_flag("detail", "Show permissions of roles granted to the user"),),
    ),
    Command("list", "Lists all users", "commands.auth:user_list"),
    Command(
        "passwd <user name> [options]",
        "Changes password of user",
        "commands.auth:passwd",
        flags=(
            bool_flag(
                "interactive", "If true, read password from stdin instead of interactive terminal", True
            ),
        ),
    ),
    Command("grant-role <user name> <role name>", "Grants a role to a user", "commands.auth:grant_role"),
    Command("revoke-role <user name> <role name>", "Revokes a role from a user", "commands.auth:revoke_role"),
)

ROLE: Final = group(
    "role <subcommand>",
    "Role related commands",
    Command("add <role name>", "Adds a new role", "commands.auth:role_add"),
    Command("delete <role name>", "Deletes a role", "commands.auth:role_delete"),
    Command("get <role name>", "Gets detailed information of a role", "commands.auth:role_get"),
    Command("list", "Lists all roles", "commands.auth:role_list"),
    Command(
        "grant-permission [options] <role name> <permission type> <key> [endkey]",
        "Grants a key to a role",
        "commands.auth:grant_permission",
        flags=(
            bool_flag(
                "from-key",
                "grant a permission of keys that are greater than or equal to the given key using byte"
                " compare",
            ),
            bool_flag("prefix", "grant a prefix permission"),
        ),
    ),
    Command(
        "revoke-permission <role name> <key> [endkey]",
        "Revokes a key from a role",
        "commands.auth:revoke_permission",
        flags=(
            bool_flag(
                "from-key",
                "revoke a permission of keys that are greater than or equal to the given key using byte"
                " compare",
            ),
            bool_flag("prefix", "revoke a prefix permission"),
        ),
    ),
)
