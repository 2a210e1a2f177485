"""``generate``: rewrite the checked-in files that are derived from the code.

A generator is imported on demand, because the product may not be importable before ``proto`` has run.
"""

from __future__ import annotations

import sys
from pkgutil import resolve_name
from typing import Final, NamedTuple

import click

from ..programs import run


class Generator(NamedTuple):
    command: str  # a click command, relative to ``tests.tools``
    files: str
    is_slow: bool = False


#: A generator may read the files of those before it.
GENERATORS: Final = {
    "proto": Generator("generate.files:proto", "the modules and stubs in core/wire/proto"),
    "openapi": Generator("generate.files:openapi", "docs/openapi.json"),
    "picture": Generator("generate.picture:main", "reports/gallery/election.svg"),
    "rule-runs": Generator("rule_runs.command:main", "reports/lessons/rule_runs.yaml", is_slow=True),
    "tables": Generator("generate.tables:main", "the tables of faults, workloads and rules in docs"),
    "outputs": Generator("generate.outputs:main", "the outputs in docs/campaigns.md"),
    "inventory": Generator("inventory:main", "tests/jepsen_like/campaign/exercised.json", is_slow=True),
    "seeds": Generator("generate.files:seeds", "tests/seeds.json", is_slow=True),
    "durations": Generator("generate.files:durations", "tests/durations.json", is_slow=True),
}


class _Generators(click.Group):
    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(GENERATORS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        generator = GENERATORS.get(cmd_name)
        return resolve_name(f"tests.tools.{generator.command}") if generator else None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, is_slow in (("Quick generators", False), ("Slow generators", True)):
            rows = [(name, one.files) for name, one in GENERATORS.items() if one.is_slow == is_slow]
            with formatter.section(title):
                formatter.write_dl(rows)


@click.group(cls=_Generators, invoke_without_command=True, subcommand_metavar="[GENERATOR [ARGS]...]")
@click.option("--all", "includes_slow", is_flag=True, help="Also run the slow generators; takes hours.")
@click.pass_context
def generate(context: click.Context, includes_slow: bool) -> None:
    """Rewrite the generated files: those of one generator, or by default of all quick ones."""
    if context.invoked_subcommand:
        if includes_slow:
            context.fail("pass either --all or the name of a generator")
        return
    for name, generator in GENERATORS.items():
        if includes_slow or not generator.is_slow:
            # In one process, ``tables`` would use the runs that were cached before ``rule-runs`` wrote them.
            run(sys.executable, "-m", "tests.tools", "generate", name)
