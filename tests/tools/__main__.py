"""``python -m tests.tools``: the maintainers' tools, which the wheel does not include.

A tool is imported on demand, because ``coverage`` must begin to measure before the product is imported.
"""

from __future__ import annotations

import os
import sys
from pkgutil import resolve_name
from typing import Final

import click

from .generate.command import generate
from .suites import chores, suites
from tests.support.paths import TOOLS

#: The click command of each tool, relative to this package, and its summary.
_SEARCHES: Final = {
    "bench": ("bench.commands:bench", "Benchmark Tercet and etcd side by side."),
    "features": ("bench.features.command:main", "Time each feature on each interface, and its peers."),
    "calls": ("bench.calls.command:main", "Compare calls between processes with NATS and grpcio."),
    "service": ("bench.service.command:main", "Compare reads, commands and jobs with PostgreSQL."),
    "loads": ("bench.loads:main", "Compare ordinary loads with earlier commits, in virtual time."),
    "failover": ("bench.commands:failover", "Measure how soon goodput returns after the leader fails."),
    "spread": ("bench.spread:main", "Measure the CPU time in which a spread block settles."),
    "spread-rows": ("bench.spread_rows:main", "Measure db.spread over a large table, on real nodes."),
    "served-keys": ("bench.served_keys:main", "Measure many served keys and callers, on real nodes."),
    "mirrors": ("bench.mirrors:main", "Measure many mirrors when idle, in an overload and in a failover."),
    "soak": ("soak:main", "Load and kill real members, and check for leaks."),
    "fuzz": ("fuzz.commands:fuzz_command", "Send malformed bytes to real members."),
    "fuzz-calls": ("fuzz.calls:fuzz_calls_command", "Change the packets of calls, without a network."),
    "fuzz-cost": ("fuzz.cost:fuzz_cost_command", "Search for requests that stall a member."),
    "zoo": ("zoo.commands:zoo", "Find, shrink and replay each planted bug, with hints."),
    "campaign-zoo": ("zoo.campaign_search:main", "Time the default campaign on planted bugs, without hints."),
    "hypothesis-zoo": ("zoo.hypothesis_search:main", "Measure how soon Hypothesis finds planted bugs."),
    "simulate-zoo": ("zoo.simulate_search:main", "Let tercet.simulate find the bugs of small systems."),
    "stories": ("zoo.grading:stories", "Grade the stories of planted bugs."),
    "coverage": ("branch_coverage:main", "Report the branches that the default campaign reaches."),
    "mutate": ("mutate.command:main", "Report the changes to one statement that fail no test."),
    "test-coverage": ("suite_coverage:main", "Report the branches that tests take, as `make coverage` does."),
    "lab-matrix": ("lab_matrix:main", "Run the lab on known mistakes and correct solutions."),
    "lab-mutants": ("lab_mutants:main", "Run the lab on every mutant of its solutions."),
}
chores.add_command(generate)


class _Tools(click.Group):
    def list_commands(self, ctx: click.Context) -> list[str]:
        return [*_SEARCHES, *suites.commands, *chores.commands]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in _SEARCHES:
            return suites.commands.get(cmd_name) or chores.commands.get(cmd_name)
        try:
            command: click.Command = resolve_name(f"tests.tools.{_SEARCHES[cmd_name][0]}")
        except ModuleNotFoundError as missing:
            ctx.fail(f"{cmd_name} needs {missing.name}: `make fast` installs the test dependencies")
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Measure and search"):
            formatter.write_dl([(name, summary) for name, (_, summary) in _SEARCHES.items()])
        for group in (suites, chores):
            with formatter.section(str(group.help)):
                formatter.write_dl(
                    [(name, one.get_short_help_str(110)) for name, one in group.commands.items()]
                )


@click.group(cls=_Tools, context_settings={"max_content_width": 110})
def tools() -> None:
    """Tools for Tercet's maintainers. Run them in the root of the checkout; each has --help."""


if __name__ == "__main__":
    # Debian installs HAProxy in a directory that is only on root's path.
    os.environ["PATH"] += f":{TOOLS / 'bin'}:/usr/sbin"
    # Without cached bytecode, every member that a tool starts would compile Tercet again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    try:
        tools(prog_name="python -m tests.tools")
    except BaseExceptionGroup as errors:  # Trio wraps Ctrl-C in a group
        if errors.subgroup(KeyboardInterrupt) is None:
            raise
        sys.exit("Aborted!")
