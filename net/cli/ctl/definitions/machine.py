"""The definition of ``machine``, a Tercet extension."""

from __future__ import annotations

from typing import Final

from tercet.net.flags.goflags.parser import Flag, text_flag

from .command import Command

__all__ = ["MACHINE"]

_PAGING: Final = (
    text_flag("after", "continue after this token, which the previous page has printed"),
    Flag("limit", "int", 100, "maximum number of results, 1 to 1000"),
)

MACHINE: Final = Command(
    "machine <subcommand>",
    "Inspects user state machines",
    long=(
        "Inspects user state machines on any member, without running their code. This requires read\n"
        "permission on the prefix machine/NAME/. Use -w json for scripts.\n\n"
        "'tercetctl call' lists the state machines and calls their methods."
    ),
    children=(
        Command(
            "show <name> [field]",
            "Shows the version, size and fields, or the items of one dict field",
            "commands.machine:show",
            long=(
                "Shows the active version, the size and the fields of a state machine. With a field,\n"
                "shows its value, or the items of a dict in insertion order. Values are JSON, and a long\n"
                "one ends with '...(cut)'.\n\n"
                "$ machine show counter\n$ machine show counter votes --limit 10"
            ),
            flags=_PAGING,
            is_ours=True,
        ),
        Command(
            "timers <name>", "Lists the pending timers, earliest first", "commands.machine:timers",
            flags=_PAGING, one_argument=True, is_ours=True,
        ),
        Command(
            "events <name>", "Lists the retained events, newest first", "commands.machine:events",
            flags=_PAGING, one_argument=True, is_ours=True,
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
