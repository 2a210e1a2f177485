"""No command prints a secret, whichever argument it was given as. The commands run on simulated hosts."""

from __future__ import annotations

import base64
import io
import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import tercet
from tercet.net.cli.ctl.definitions.command import Command, Program
from tercet.net.cli.ctl.definitions.etcdctl import ETCDCTL
from tercet.net.cli.ctl.definitions.etcdutl import ETCDUTL
from tercet.net.cli.ctl_v2.definitions import ETCDCTL_V2
from tercet.net.common.masked_streams import mask_streams
from tercet.net.telemetry.log_outputs import open_outputs

SECRET = "3f9a7c1e5b0d2468ace013579bdf8642f1e2d3c4b5a6978800112233aabbccdd"
ENCODED = base64.encodebytes(SECRET.encode()).decode()
#: Each table, and the words that run its commands against the simulated member.
PROGRAMS = {
    "tercetctl": (ETCDCTL, "tercetctl --endpoints=MEMBER"),
    "tercetutl": (ETCDUTL, "tercetutl"),
    "v2": (ETCDCTL_V2, "ETCDCTL_API=2 tercetctl --no-sync --endpoints=http://MEMBER"),
}


@pytest.fixture(autouse=True)
def _programs_on_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)


def printed(text: str, arguments: list[str], environment: dict[str, str] | None = None) -> str:
    output = io.StringIO()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "stdout", output)
        patch.setattr(sys, "stderr", None)
        mask_streams(arguments, environment or {})
        print(text, end="")
    return output.getvalue()


@pytest.mark.parametrize("secret", [SECRET, ENCODED])
@pytest.mark.parametrize("form", ["{}", "{}/", "/{}/a", "./{}.db", "--x={0},{0}", 'export S="{}"', "x_{}y"])
def test_secret_is_masked_however_a_message_shows_it(secret: str, form: str) -> None:
    argument = form.format(secret)
    for text in (argument, repr(argument), argument.upper(), argument[:40]):
        for shown in (printed(text, [argument]), printed(text, [], {"ETCDCTL_CACERT": argument})):
            assert "***" in shown
            assert not any(secret[start : start + 12].lower() in shown.lower() for start in range(60))


def test_masked_json_stays_valid() -> None:
    line = json.dumps([f"\n{SECRET}", f"C:\\{SECRET}"])
    assert json.loads(printed(line, [SECRET])) == ["\n***", "C:\\***"]


def test_other_hashes_are_shown(tmp_path: Path) -> None:
    assert printed(SECRET, ["a"], {"OTHER": SECRET}) == SECRET
    assert printed(SECRET[::-1], [SECRET]) == SECRET[::-1]
    (tmp_path / SECRET).mkdir()
    assert printed(SECRET, [f"--data-dir={tmp_path}/{SECRET}/_data"]) == SECRET
    assert printed(SECRET, [f"--data-dir={tmp_path}/{SECRET}"]) == "***"


def test_log_of_a_member_is_masked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdout", None)
    monkeypatch.setattr(sys, "stderr", io.StringIO())
    mask_streams(["--name", SECRET], {})
    open_outputs([str(tmp_path / "log")])(f"name={SECRET}\n")
    assert (tmp_path / "log").read_text() == "name=***\n"


def run(line: str) -> tuple[str, str]:
    """On a simulated host: return the two outputs of a command, which is killed if it keeps running."""
    words = line.replace("MEMBER", f"{socket.gethostbyname('n1')}:2379").split()
    environment = dict(os.environ)
    while "=" in words[0]:
        name, _, environment[name] = words.pop(0).partition("=")
    pipes: Any = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(words, env=environment, text=True, errors="replace", **pipes) as process:
        try:
            return process.communicate(timeout=0.3)
        except subprocess.TimeoutExpired:
            process.kill()
            return process.communicate()


def outputs_of(lines: list[str]) -> list[tuple[str, str]]:
    async def test(world: tercet.SimulatedWorld) -> list[tuple[str, str]]:
        async with tercet.connect() as db:
            await db.put("ready", "")
        return await world.host("admin").run(lambda: [run(line) for line in lines])

    return tercet.SimulatedWorld(1, members=1).run(test)


def test_each_program_masks_its_errors_and_results() -> None:
    lines = [
        f"{PROGRAMS['tercetctl'][1]} snapshot save {SECRET}",
        f"{PROGRAMS['tercetctl'][1]} role add {SECRET}",
        f"{PROGRAMS['tercetctl'][1]} get a --cacert {SECRET}/",
        f"{PROGRAMS['v2'][1]} backup --data-dir {SECRET} --backup-dir copy",
        f"tercetutl snapshot status /{SECRET}",
        f"tercet gateway start --retry-delay={SECRET}",
    ]
    for line, outputs in zip(lines, outputs_of(lines), strict=True):
        assert "***" in "".join(outputs), line
        assert SECRET[:12] not in "".join(outputs), line


def test_stored_hash_is_printed_unchanged() -> None:
    command = PROGRAMS["tercetctl"][1]
    _, (output, _) = outputs_of([f"{command} put {SECRET} a", f"{command} get {SECRET} -w fields"])
    assert SECRET in output


def paths_in(*path: Command) -> Iterator[tuple[Command, ...]]:
    if path[-1].run:
        yield path
    for child in path[-1].children:
        yield from paths_in(*path, child)


def lines_with_secret(program: Program, start: str) -> Iterator[tuple[str, bool]]:
    """Yield a line for each argument and flag with a value, and whether its command prints stored data."""
    for number, path in enumerate(paths_in(program.root)):
        command = path[-1]
        name = " ".join(part.name for part in path[1:])
        if name == "check datascale":  # it blocks its event loop, which the simulator rejects
            continue
        prints_data = program.prints_data(path)
        required = command.use.partition("(")[0].count("<")
        arguments = f" {SECRET}" * required
        for count in range(1, required + 2):
            yield f"{start} {name}{f' {SECRET}' * count}", prints_data
        for flag in (*command.flags, *(flag for part in path for flag in part.inherited)):
            if flag.kind != "bool":
                yield f"{start} {name} --{flag.name}={SECRET}/{arguments}", prints_data
        for flag in program.flags if number == 0 else ():
            if flag.kind != "bool":
                yield f"{start} --{flag.name}={SECRET}/ {name}{arguments}", prints_data


@pytest.mark.costly
@pytest.mark.parametrize("name", PROGRAMS)
def test_no_argument_of_any_command_is_printed(name: str) -> None:
    program, start = PROGRAMS[name]
    assert sum(map(program.prints_data, paths_in(program.root))) == len(program.data_commands)
    lines = dict(lines_with_secret(program, start))
    masked = 0
    for (line, prints_data), (output, errors) in zip(lines.items(), outputs_of(list(lines)), strict=True):
        messages = errors if prints_data else output + errors
        assert SECRET[:12] not in messages, line
        masked += "***" in messages
    assert masked > len(lines) / 10
