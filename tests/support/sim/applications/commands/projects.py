"""Write small projects, and run their commands on simulated hosts."""

from __future__ import annotations

from pathlib import Path
from textwrap import dedent
from typing import Any

from tercet.sim.testbed.world import SimulatedWorld


def write(directory: Path, **modules: str) -> None:
    for name, source in modules.items():
        (directory / f"{name}.py").write_text(dedent(source))


def run_side_by_side(directory: Path, *commands: str, seed: int = 1, **options: Any) -> list[str]:
    """Run each command on a host of its own, and return their outputs."""

    async def test(world: SimulatedWorld) -> list[str]:
        hosts = [world.host(f"h{number}", directory=directory) for number in range(len(commands))]
        programs = [host.start(command) for host, command in zip(hosts, commands, strict=True)]
        return [(await program.wait()).strip() for program in programs]

    return SimulatedWorld(seed, **options).run(test)
