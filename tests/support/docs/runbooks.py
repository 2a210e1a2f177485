"""Exercises that run the commands of the operator's pages, each in a situation that needs them.

In an exercise, ``follow PAGE#HEADING [START:STOP] on NAMES`` stands for the commands of a section. The slice
is optional. With ``on``, they run on the hosts of those members, and otherwise on the workstation.
"""

from __future__ import annotations

import re
from pathlib import Path

from .shell import Command, sections
from tests.support.paths import DOCS

#: These exercises need the hosts of docs/deploy.md.
NEED_HOSTS = ("Set up for production", "Keep backups", "Renew the certificates", "Replace a host")
_FOLLOW = re.compile(r"follow (\S+\.md)#(.*?)(?: \[(\d+):(\d+)\])?(?: on ((?:n\d|\$\w+)(?: n\d)*))?")


def read_exercises(name: str = "exercises.md") -> str:
    return Path(__file__).with_name(name).read_text()


def exercises(text: str | None = None) -> dict[str, list[Command]]:
    """Return the commands by heading. ``text`` replaces that of exercises.md."""
    written = sections(read_exercises() if text is None else text)
    return {heading: expand(commands) for heading, commands in written.items() if commands}


def expand(commands: list[Command]) -> list[Command]:
    """Replace each ``follow`` with the commands that it names."""
    expanded = []
    for command in commands:
        if not command.text.startswith("follow "):
            expanded.append(command)
            continue
        found = _FOLLOW.fullmatch(command.text)
        assert found, command.text
        page, heading, start, stop, names = found.groups()
        shown = sections((DOCS / page).read_text())[heading]
        if start:
            shown = shown[int(start) : int(stop)]
        assert shown, f"{command.text} selects no command"
        if names:
            expanded += [_on_host(each, name) for name in names.split() for each in shown]
        else:
            expanded += [_on_workstation(each) for each in shown]
    return expanded


def _on_workstation(command: Command) -> Command:
    return Command(command.text.replace("=10.0.0.1:2379", "=$scheme://$(client n1)"), command.shown)


def _on_host(command: Command, name: str) -> Command:
    """Replace the example's values, which are those of n1, as a reader would."""
    text = command.text.replace("--name n1", f"--name {name}").replace("/n1.", f"/{name}.")
    text = text.replace("-urls http://10.0.0.1:2380", f"-urls $scheme://$(peer {name})")
    text = re.sub(r"http://10\.0\.0\.(\d):2380", r"$scheme://$(peer n\1)", text)
    text = text.replace("/etc/tercet", "$tls_dir")
    return Command(f'on {name} sh -c "{text}"', command.shown)
