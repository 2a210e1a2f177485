"""Tests for the lab: a correct server passes, and each typical bug is found and explained."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from tercet.reports.lab import parts
from tercet.reports.lab.commands import lab
from tercet.sim.model.lab import student_code

from tests.support.paths import SUPPORT
from tests.support.plugins.tiers import costly, nightly
from tests.support.reports.lab.catalog import CATALOG, REFERENCE

FIGURE_2 = (SUPPORT / "reports/lab/figure2.py").read_text()
ProgramWriter = Callable[..., Path]


@pytest.fixture
def write(tmp_path: Path) -> ProgramWriter:
    """Return a function that writes ``figure2.py`` with one piece of text replaced."""

    def program(right: str = "", wrong: str = "", name: str = "raft.py") -> Path:
        assert right in FIGURE_2
        file = tmp_path / name
        file.write_text(FIGURE_2.replace(right, wrong, 1) if right else FIGURE_2)
        return file

    return program


def check(*arguments: str | Path) -> Result:
    return CliRunner().invoke(lab, ["check", *map(str, arguments)])


@pytest.mark.costly
def test_correct_server_passes_all_parts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "raft.py"
    file.write_text(REFERENCE.read_text())
    monkeypatch.setattr("tercet.reports.lab.commands.RUNS", 4)
    assert check(file, "--runs", "1").output.splitlines()[-1].startswith("Passed with 1 of the default 4")
    result = check(file, "--runs", "4")
    assert (result.exit_code, result.output.splitlines()[-1]) == (0, "Passed. This is Raft.")
    assert len(result.output.splitlines()) == 1 + len(parts.PARTS)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("figure 8", "A leader is missing a committed entry."),
        ("vote not saved", "in on_request_vote\n    self.send(sender, VoteReply("),
        nightly("no sessions", "was executed twice"),
        nightly("read without heartbeats", "although before this call began"),
        nightly("installed snapshot not saved", "InstallSnapshot with the snapshot at index"),
        ("non-members counted", "members: "),
    ],
)
def test_mistake_is_shrunk_and_explained(tmp_path: Path, name: str, expected: str) -> None:
    file = tmp_path / "raft.py"
    file.write_text(CATALOG[name].source())
    result = check(file, "--part", CATALOG[name].part)
    assert result.exit_code == 1
    assert expected in result.output
    assert not any(f"n{server}  n{server} " in result.output for server in range(1, 6))
    assert "not deterministic" not in result.output
    assert file.with_suffix(".html").stat().st_size > 10_000


@pytest.mark.costly
def test_shrunk_run_is_short_and_includes_printed_output(write: ProgramWriter) -> None:
    """One voter grants its vote to two candidates."""
    file = write(*CATALOG["two votes in a term"].edits)
    count = "self.votes.add(sender)"
    file.write_text(file.read_text().replace(count, f"{count}; print(self.votes)"))
    result = check(file, "--part", "election")
    printed = [line for line in result.output.splitlines() if "prints: {" in line]
    assert len(printed) == 2
    assert len(result.output.splitlines()) < 40


@pytest.mark.costly
def test_failing_step_is_shown_last_and_stale_messages_are_marked(write: ProgramWriter) -> None:
    """A previously isolated leader receives a rejection and raises before its state changes."""
    result = check(
        write("if not reply.success:", "if not reply.success:\n            assert False"), "--part", "log"
    )
    steps = [line for line in result.output.splitlines() if " ms  n" in line]
    assert re.search(r"receives from n\d: AppendEntries rejected$", steps[-1])
    result = check(write(*CATALOG["stale AppendEntries reply accepted"].edits), "--part", "network")
    assert re.search(r"AppendEntries accepted \(matchIndex=\d\) · stale message from term 1\n", result.output)


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ("self.role = 'candidate'", "Role.CANDIDATE or Role.LEADER, got 'candidate'"),
        ("self.voted_for = -1", "self.voted_for must be None or a server ID, got -1"),
        ("self.log = ()", "self.log must be a list of entries, got ()"),
        ("self.log.append((1, 'x'))", "a log entry must be Entry(term, command), got (1, 'x')"),
        ("self.log.append(Entry(1, None))", '"" for a no-op'),
        ("self.snapshot = self.snapshot._replace(data={})", "Snapshot.data must be bytes or a str"),
        ("self.match_index = {2: None}", "self.match_index must be a dict from server ID to int"),
        ("del self.commit_index", "has no attribute 'commit_index'"),
        ("self.send(self.me, VoteReply(1, True))", "cannot send to the ID"),
        ("self.send(self.others[0], {'term': 1})", "your own NamedTuple or dataclass, got {'term': 1}"),
        ("self.send(self.others[0], AppendEntries(1, 0, 0, None, 0))", "entries must be a tuple of entries"),
        ("self.send(self.others[0], collections.namedtuple('Ping', '')())", "define on_message("),
        ("self.respond(1, 'x')", "respond takes the client's Request and a str"),
        ("VoteReply(1, True).term = 2", "AttributeError"),
        ("self.on_election_timeout()", "RecursionError"),
        ("raise SystemExit", "SystemExit"),
        ("raise ValueError('\\udc80')", "ValueError"),
        ("input()", "EOFError"),
        ("SEEN.append(self.me)", "a server changed SEEN, which all servers share"),
        costly("globals().update(LEADER=self.me)", "a server changed LEADER"),
        costly("Raft.elections = 1", "a server changed elections"),
        costly("remember(self.me)", "a server changed a default argument of remember"),
        costly("remember_by_name(self.me)", "a server changed a default argument of remember_by_name"),
    ],
)
def test_invalid_server_behavior_is_reported_with_its_line(
    write: ProgramWriter, wrong: str, message: str
) -> None:
    file = write("self.votes = {self.me}", f"{wrong}; return")
    helpers = "import collections\nSEEN = []\ndef remember(server, seen=set()):\n    seen.add(server)\n"
    helpers += "def remember_by_name(server, *, seen=set()):\n    seen.add(server)\n"
    file.write_text(file.read_text() + helpers)
    result = check(file)
    assert result.exit_code == 1
    assert message in result.output
    line = "seen.add(server)" if "remember" in wrong else wrong
    assert re.search(rf'raft\.py", line \d+, in \w+\n +{re.escape(line)}', result.output)
    assert "not deterministic" not in result.output


@pytest.mark.parametrize(
    ("right", "wrong", "message"),
    [
        ("self.send(sender, VoteReply(self.current_term, granted))", "return request", "self.send"),
        ("def on_request_vote", "async def on_request_vote", "must be a plain method"),
        ("def on_request_vote(self, sender: int,", "def on_request_vote(self,", "takes 2 positional"),
    ],
)  # fmt: skip
def test_handler_with_wrong_signature_is_reported(
    write: ProgramWriter, right: str, wrong: str, message: str
) -> None:
    result = check(write(right, wrong))
    assert message in result.output
    assert re.search(r'raft\.py", line \d+, in on_request_vote', result.output)


def test_shared_state_in_an_imported_module_is_reported(write: ProgramWriter) -> None:
    file = write("self.votes = {self.me}", "self.votes = {self.me}; lab_counter.count()")
    file.write_text(f"{file.read_text()}import lab_counter\n")
    file.with_name("lab_counter.py").write_text("calls = 0\ndef count():\n    global calls\n    calls += 1\n")
    result = check(file)
    assert "a server changed calls" in result.output
    assert 'lab_counter.py", line 4, in count' in result.output


def test_harmless_use_of_globals_and_randomness_passes(write: ProgramWriter) -> None:
    noise = "LOG.debug(NAMES[self.role]); print(random.random(), file=sys.stderr); self.seen.append(1)"
    file = write("self.votes = {self.me}", f"self.votes = {{self.me}}; {noise}")
    helpers = (
        "import logging, random, sys\nLOG = logging.getLogger('raft')\nNAMES = dict.fromkeys(Role, 'x')\n"
    )
    file.write_text(f"{file.read_text()}    seen = []\n{helpers}")
    result = check(file, "--part", "election", "--runs", "5")
    assert (result.exit_code, len(result.output.splitlines())) == (0, 2)


def test_exception_is_reported_with_line(write: ProgramWriter) -> None:
    result = check(write("self.next_index[sender] - 1)", "self.next_index[server] - 1)"), "--part", "log")
    assert result.exit_code == 1
    assert "NameError: name 'server' is not defined" in result.output
    assert re.search(
        r'raft\.py", line \d+, in on_append_reply\n +self\.next_index\[sender] = ', result.output
    )


def test_invalid_message_is_rejected_at_send(write: ProgramWriter) -> None:
    result = check(write("VoteReply(self.current_term, granted)", "VoteReply(self.current_term, 1)"))
    assert "VoteReply.vote_granted must be True or False, got 1" in result.output
    assert "in on_request_vote" in result.output


@pytest.mark.parametrize(
    "loop",
    [
        "while True: print('again')",
        "while True: self.send(self.others[0], VoteReply(0, False))",
        "while True:\n            try: sum(range(9999))\n            except Exception: pass",
    ],
)
def test_infinite_loop_is_interrupted(
    write: ProgramWriter, loop: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(student_code, "_STEP_CPU_LIMIT_SECONDS", 0.1)
    result = check(write("self.votes = {self.me}", loop))
    assert re.search(r"on_election_timeout of n\d does not return", result.output)
    assert "in on_election_timeout" in result.output


def test_nondeterministic_server_is_reported(write: ProgramWriter) -> None:
    """The server fails only once, so the failure does not reproduce."""
    campaign_line = "self.role = Role.CANDIDATE"
    file = write(campaign_line, f"assert next(calls), 'once'; {campaign_line}")
    file.write_text(f"{file.read_text()}\n\ncalls = iter(range(10**9))\n")
    result = check(file)
    assert "AssertionError: once" in result.output
    assert "your server is not deterministic" in result.output


def test_new_writes_failing_skeleton_and_never_overwrites(tmp_path: Path) -> None:
    file = tmp_path / "mine.py"
    assert CliRunner().invoke(lab, ["new", str(file)]).exit_code == 0
    assert f"tercet lab check {file}" in file.read_text()
    result = check(file)
    assert (result.exit_code, "election: run 1 fails" in result.output) == (1, True)
    file.write_text("mine")
    assert isinstance(CliRunner().invoke(lab, ["new", str(file)]).exception, FileExistsError)
    assert file.read_text() == "mine"


@pytest.mark.parametrize(
    ("program", "message"),
    [
        ("", "no Server subclass found; create one with tercet lab new"),
        ("from tercet.lab import Server", "no Server subclass found"),
        (
            "from tercet.lab import Server\nclass A(Server): ...\nclass B(Server): ...",
            "expected one Server subclass, found A and B",
        ),
        (
            "from tercet.lab import Server\nclass A(Server):\n    def __init__(self): ...",
            "do not override __init__; use on_start",
        ),
        ("import nothing_of_that_name", "ModuleNotFoundError"),
        ("class Raft(", "SyntaxError"),
        ("raise SystemExit", "SystemExit"),
    ],
)
def test_file_without_usable_server_is_rejected(tmp_path: Path, program: str, message: str) -> None:
    file = tmp_path / "raft.py"
    file.write_text(program)
    result = check(file)
    assert result.exit_code == 2
    assert f"{file}: " in result.output and message in result.output
