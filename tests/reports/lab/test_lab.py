"""The lab: a right server holds, a wrong one breaks where it is wrong, and whoever wrote it can see why."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest
from click.testing import CliRunner, Result

from tercet.reports.lab.commands import lab
from tercet.sim.model.lab import parts

FIGURE_2 = (Path(__file__).parent / "figure2.py").read_text()
Written = Callable[..., Path]


class Slip(NamedTuple):
    """A line of figure 2 that somebody got wrong."""

    right: str
    wrong: str
    part: str
    says: str


SLIPS = {
    "two votes in a term": Slip(
        "and self.voted_for in (None, sender)", "", "election", "Two servers lead in one term"
    ),
    "votes for any log": Slip(
        "and (request.last_log_term, request.last_log_index) >= mine", "",
        "log", "A leader lacks an entry that was committed",
    ),
    "a vote is not saved": Slip(
        "self.voted_for = sender\n            self.save()", "self.voted_for = sender",
        "crashes", "A server gives its word before it has saved what it says",
    ),
    "nobody steps down": Slip(
        "term, None\n            self.role = Role.FOLLOWER", "term, None",
        "election", "Two servers lead in one term",
    ),
    "heartbeats do not count": Slip(
        "self.role = Role.FOLLOWER\n        self.restart_election_clock()", "self.role = Role.FOLLOWER",
        "election", "A leader is replaced although everybody hears it",
    ),
    "the same again after a refusal": Slip(
        "self.next_index[sender] = max(1, self.next_index[sender] - 1)", "pass",
        "log", "The servers answer each other without end, more and more",
    ),
    "an old message cuts the log": Slip(
        "if self.term_at(index) != entry.term:\n                self.log[index - 1 :] = [entry]\n",
        "pass\n        self.log[request.prev_log_index :] = request.entries\n",
        "log", "A server removes or replaces an entry that it knows to be committed",
    ),
    "no look at the entry before": Slip(
        "if self.term_at(request.prev_log_index) != request.prev_log_term:",
        "if self.last_log_index < request.prev_log_index:",
        "log", "Two logs agree at one entry, but not in what it is or what comes before it",
    ),
}  # fmt: skip


@pytest.fixture
def write(tmp_path: Path) -> Written:
    """Writes a program: figure 2, with something else in the place of some of its text."""

    def program(right: str = "", wrong: str = "", name: str = "raft.py") -> Path:
        assert right in FIGURE_2
        file = tmp_path / name
        file.write_text(FIGURE_2.replace(right, wrong, 1) if right else FIGURE_2)
        return file

    return program


@pytest.fixture(autouse=True)
def brief(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody waits here for the very shortest run."""
    monkeypatch.setattr(parts, "_SHRINKING", 3.0)


def check(*words: str | Path) -> Result:
    return CliRunner().invoke(lab, ["check", *map(str, words)])


def test_figure_2_holds_in_every_part(write: Written) -> None:
    done = check(write(), "--runs", "60")
    assert (done.exit_code, done.output.splitlines()[-1]) == (0, "This is Raft.")
    assert len(done.output.splitlines()) == 1 + len(parts.PARTS)


@pytest.mark.parametrize("name", SLIPS)
def test_what_is_wrong_is_found_and_told(write: Written, name: str) -> None:
    slip = SLIPS[name]
    file = write(slip.right, slip.wrong)
    done = check(file, "--part", slip.part)
    assert done.exit_code == 1
    assert f"{slip.says}." in done.output
    assert "never" not in done.output
    assert file.with_suffix(".html").stat().st_size > 10_000


def test_what_a_server_prints_is_at_its_step_and_a_run_is_as_short_as_can_be(write: Written) -> None:
    """Two candidates, and one voter who says yes to both."""
    slip = SLIPS["two votes in a term"]
    file = write(slip.right, slip.wrong)
    count = "self.votes.add(sender)"
    file.write_text(file.read_text().replace(count, f"{count}; print(self.votes)"))
    done = check(file, "--part", "election")
    printed = [line for line in done.output.splitlines() if "prints: {" in line]
    assert len(printed) == 2
    assert len(done.output.splitlines()) < 40


def test_the_step_that_breaks_it_is_the_last_one_shown_and_old_messages_are_marked(write: Written) -> None:
    """A leader that was cut off is refused, and fails before anything comes of that."""
    done = check(
        write("if not reply.success:", "if not reply.success:\n            assert False"), "--part", "log"
    )
    steps = [line for line in done.output.splitlines() if " ms  n" in line]
    assert re.search(r"hears from n\d: no$", steps[-1])
    assert re.search(r"hears from n\d: my log agrees up to 1 · that was in term 1\n", done.output)


@pytest.mark.parametrize(
    ("wrong", "says"),
    [
        ("self.role = 'candidate'", "Role.CANDIDATE or Role.LEADER, got 'candidate'"),
        ("self.voted_for = -1", "self.voted_for is None or the number of a server, got -1"),
        ("raise SystemExit", "SystemExit"),
        ("input()", "EOFError"),
    ],
)
def test_what_no_server_can_do_is_told(write: Written, wrong: str, says: str) -> None:
    done = check(write("self.votes = {self.me}", f"{wrong}; return"))
    assert done.exit_code == 1
    assert "Your program has raised an error.\n  server" in done.output and says in done.output


def test_an_error_of_the_program_is_told_with_its_line(write: Written) -> None:
    done = check(write("self.next_index[sender] - 1)", "self.next_index[server] - 1)"), "--part", "log")
    assert done.exit_code == 1
    assert "NameError: name 'server' is not defined" in done.output
    assert re.search(r'raft\.py", line \d+, in on_append_reply\n +self\.next_index\[sender] = ', done.output)


def test_a_message_that_cannot_be_is_refused_where_it_is_sent(write: Written) -> None:
    done = check(write("VoteReply(self.current_term, granted)", "VoteReply(self.current_term, 1)"))
    assert "VoteReply.vote_granted is True or False, got 1" in done.output
    assert "in on_request_vote" in done.output


def test_a_loop_that_never_ends_is_stopped(write: Written, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts, "_ENDLESS", 0.1)
    monkeypatch.setattr(parts, "_SHRINKING", 1.0)
    done = check(write("self.votes = {self.me}", "while True: pass"))
    assert "it does not come to an end" in done.output
    assert "in on_election_timeout" in done.output


def test_a_server_that_does_not_always_do_the_same_is_told_so(write: Written) -> None:
    """It fails in one run, and then no more."""
    stands = "self.role = Role.CANDIDATE"
    file = write(stands, f"assert seen or seen.append(1), 'once'; {stands}")
    file.write_text(f"{file.read_text()}\n\nseen: list[int] = []\n")
    done = check(file)
    assert "AssertionError: once" in done.output
    assert "your server does not always do the same" in done.output


def test_a_class_is_graded_by_one_line_each(write: Written) -> None:
    right = write(name="ana.py")
    slip = SLIPS["no look at the entry before"]
    wrong = write(slip.right, slip.wrong, name="ben.py")
    done = check(right, wrong, "--brief", "--runs", "40")
    assert done.exit_code == 1
    assert done.output.splitlines() == [
        f"{right}: 4 of 4 parts hold",
        f"{wrong}: 1 of 4 parts hold; log: {slip.says}",
    ]
    assert not wrong.with_suffix(".html").exists()


def test_a_new_server_does_nothing_and_nothing_is_overwritten(tmp_path: Path) -> None:
    file = tmp_path / "mine.py"
    assert CliRunner().invoke(lab, ["new", str(file)]).exit_code == 0
    assert f"tercet lab check {file}" in file.read_text()
    done = check(file)
    assert (done.exit_code, "election: run 1 fails" in done.output) == (1, True)
    file.write_text("mine")
    assert isinstance(CliRunner().invoke(lab, ["new", str(file)]).exception, FileExistsError)
    assert file.read_text() == "mine"


@pytest.mark.parametrize(
    ("program", "says"),
    [
        ("", "there is no class Raft(Server) in it; tercet lab new begins one"),
        ("from tercet.lab import Server", "there is no class Raft(Server) in it"),
        (
            "from tercet.lab import Server\nclass A(Server): ...\nclass B(Server): ...",
            "leave one server in it, not A and B",
        ),
        (
            "from tercet.lab import Server\nclass A(Server):\n    def __init__(self): ...",
            "what its __init__ does belongs into on_start",
        ),
        ("import nothing_of_that_name", "ModuleNotFoundError"),
        ("class Raft(", "SyntaxError"),
        ("raise SystemExit", "SystemExit"),
    ],
)
def test_a_file_without_a_server_is_told_what_it_lacks(tmp_path: Path, program: str, says: str) -> None:
    file = tmp_path / "raft.py"
    file.write_text(program)
    done = check(file)
    assert done.exit_code == 2
    assert f"{file}: " in done.output and says in done.output
