"""Tests of the passwords that ``tercetctl`` reads from a pipe, a terminal or its arguments."""

from __future__ import annotations

import os
import pty
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass

import grpc
import pytest

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.cli.ctl.definitions.etcdctl import ETCDCTL
from tercet.net.cli.ctl.run import run_program
from tercet.net.cli.ctl_v2.client import Client, Request, Response
from tercet.net.cli.ctl_v2.definitions import ETCDCTL_V2
from tercet.net.cli.ctl_v2.run import run_v2

from tests.support.net.cli.ctl.scripted_server import serving

ADD = "user add ann --interactive=false"
PASSWD = "user passwd ann --interactive=false"
LOGIN = "user list --user root"
V2_ADD = "v2 user add ann"
V2_PASSWD = "v2 user passwd ann"
V2_LOGIN = "v2 --username root user remove ann"
SETTERS = [ADD, PASSWD, V2_ADD, V2_PASSWD]
READERS = [*SETTERS, LOGIN, V2_LOGIN]
REQUESTS = {
    "UserAdd": rpc.AuthUserAddRequest,
    "UserChangePassword": rpc.AuthUserChangePasswordRequest,
    "Authenticate": rpc.AuthenticateRequest,
}


@dataclass
class Outcome:
    status: int
    stderr: str
    passwords: list[str]  # those that were sent


class Shell:
    """Runs command lines with a chosen standard input, and records the passwords that they send."""

    def __init__(
        self, capfd: pytest.CaptureFixture[str], patch: pytest.MonkeyPatch, files: ExitStack
    ) -> None:
        self._capfd = capfd
        self._patch = patch
        self._files = files
        self._passwords: list[str] = []
        self._endpoint = files.enter_context(serving(self._serve))
        patch.setattr(Client, "send", lambda client, request: self._serve_v2(client, request))

    def _serve(self, method: str, message: bytes, context: grpc.ServicerContext) -> bytes:
        if request_type := REQUESTS.get(method.rpartition("/")[2]):
            self._passwords.append(request_type.FromString(message).password)
        return b""

    def _serve_v2(self, client: Client, request: Request) -> Response:
        if client._login is not None:
            self._passwords.append(client._login[1])
        if request.json is not None:
            self._passwords.append(request.json["password"])
        return Response(200, 0, b"{}")

    def run(self, command: str) -> Outcome:
        words = command.split(" ")
        if words[0] == "v2":
            status = run_v2(ETCDCTL_V2, ["--no-sync", f"--endpoints=http://{self._endpoint}", *words[1:]], {})
        else:
            flags = [f"--endpoints={self._endpoint}", "--dial-timeout=1m", "--command-timeout=1m"]
            status = run_program(ETCDCTL, [*words, *flags], {})
        return Outcome(status, self._capfd.readouterr().err, self._passwords)

    def pipe(self, data: bytes, command: str, *, stays_open: bool = False) -> Outcome:
        reader, writer = os.pipe()
        os.write(writer, data)
        if stays_open:
            self._files.callback(os.close, writer)
        else:
            os.close(writer)
        return self._run_with_input(reader, command)

    def type(self, keys: bytes, command: str) -> Outcome:
        keyboard, terminal = pty.openpty()
        self._files.callback(os.close, keyboard)
        os.write(keyboard, keys)
        return self._run_with_input(terminal, command)

    def _run_with_input(self, descriptor: int, command: str) -> Outcome:
        with open(descriptor) as stdin:
            self._patch.setattr(sys, "stdin", stdin)
            return self.run(command)


@pytest.fixture
def shell(capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Iterator[Shell]:
    with ExitStack() as files:
        yield Shell(capfd, monkeypatch, files)


def assert_rejected(outcome: Outcome, *phrases: str) -> None:
    assert outcome.status != 0
    assert outcome.passwords == []
    assert [phrase for phrase in phrases if phrase not in outcome.stderr] == []
    assert "s3c" not in outcome.stderr


@pytest.mark.parametrize("command", READERS)
@pytest.mark.parametrize("data", ["s3cü\n", "s3cü", "s3cü\r\n", "\ufeffs3cü\r\n", "s3cü\n\r\n\n"])
def test_line_endings_and_a_byte_order_mark_are_not_part_of_a_password(
    shell: Shell, command: str, data: str
) -> None:
    assert shell.pipe(data.encode(), command) == Outcome(0, "", ["s3cü"])


@pytest.mark.parametrize("command", READERS)
@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"", "is empty"),
        (b"\r\n", "is empty"),
        (b"\xef\xbb\xbf\n", "is empty"),
        (b"\ns3cret\n", "is empty"),
        (b" \n", "spaces"),
        (b" s3cret\n", "spaces"),
        (b"s3cret\t\r\n", "spaces"),
        (b"s3cr\xe9t\n", "UTF-8"),
        ("s3cret\r\n".encode("utf-16"), "UTF-8"),
        ("s3cret\r\n".encode("utf-16-le"), "control characters"),
        (b"s3cret\rmore\r", "control characters"),
        pytest.param(b"s3c" * 2000, "longer than", id="long"),
    ],
)
def test_unusable_piped_password_is_rejected_with_its_cause(
    shell: Shell, command: str, data: bytes, cause: str
) -> None:
    assert_rejected(shell.pipe(data, command), cause, "standard input")


@pytest.mark.parametrize("command", READERS)
def test_closed_input_is_an_empty_password(
    shell: Shell, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setattr(sys, "stdin", None)
    assert_rejected(shell.run(command), "is empty")


@pytest.mark.parametrize("command", [ADD, PASSWD])
@pytest.mark.parametrize("passphrase", ["s3c ret", "s3c\tret", "s3c\u00a0ret"])
def test_passphrase_is_rejected_with_a_remedy_that_keeps_it_whole(
    shell: Shell, command: str, passphrase: str
) -> None:
    line = f"{passphrase}\n".encode()
    assert_rejected(shell.pipe(line, command), "spaces", "omit --interactive=false and enter it twice")
    assert shell.pipe(line * 2, command.removesuffix(" --interactive=false")) == Outcome(0, "", [passphrase])


@pytest.mark.parametrize("command", [LOGIN, V2_LOGIN, V2_ADD, V2_PASSWD])
def test_prompt_keeps_a_piped_passphrase_whole(shell: Shell, command: str) -> None:
    assert shell.pipe(b"s3c ret\n", command) == Outcome(0, "", ["s3c ret"])


@pytest.mark.parametrize("command", [*SETTERS, "user add ann"])
def test_new_password_with_further_lines_is_rejected(shell: Shell, command: str) -> None:
    assert_rejected(shell.pipe(b"s3cret\ns3cret\n\ns3cond\n", command), "more lines")


def test_login_reads_the_line_after_the_new_password(shell: Shell) -> None:
    assert shell.pipe(b"new\nroots\n", f"{ADD} --user root") == Outcome(0, "", ["roots", "new"])


def test_put_that_has_read_all_input_does_not_go_on_without_the_login(shell: Shell) -> None:
    assert_rejected(shell.pipe(b"s3cret\nvalue\n", "put key --user root"), "NAME:PASSWORD")


def test_command_does_not_wait_for_the_end_of_a_pipe(shell: Shell) -> None:
    assert shell.pipe(b"s3cret\n", ADD, stays_open=True) == Outcome(0, "", ["s3cret"])


def test_single_line_for_two_prompts_names_the_flag_for_pipes(shell: Shell) -> None:
    assert_rejected(shell.pipe(b"s3cret\n", "user add ann"), "--interactive=false")


def test_different_confirmation_is_rejected(shell: Shell) -> None:
    assert_rejected(shell.pipe(b"s3cret\ns3cond\n", "user add ann"), "given passwords are different")


@pytest.mark.parametrize("command", ["user add ann:", ADD, f"{ADD} --new-user-password="])
def test_new_user_with_an_empty_password_is_referred_to_no_password(shell: Shell, command: str) -> None:
    assert_rejected(shell.pipe(b"", command), "is empty", "--no-password")
    assert shell.pipe(b"", "user add ann --no-password") == Outcome(0, "", [""])


@pytest.mark.parametrize(
    "command", ["user add ann:", "user add ann --new-user-password=", "v2 user add ann:"]
)
def test_argument_that_is_not_utf_8_is_rejected(shell: Shell, command: str) -> None:
    assert_rejected(shell.pipe(b"", command + os.fsdecode(b"s3cr\xe9t")), "UTF-8")


@pytest.mark.parametrize("password", ["s3cret", ""])
def test_password_flag_with_no_password_is_rejected(shell: Shell, password: str) -> None:
    outcome = shell.pipe(b"", f"user add ann --no-password --new-user-password={password}")
    assert_rejected(outcome, "--no-password", "--new-user-password", "omit")


@pytest.mark.parametrize("command", ["user add ann", "user add ann:s3cret", ADD])
def test_empty_password_flag_is_rejected_although_there_is_another_password(
    shell: Shell, command: str
) -> None:
    outcome = shell.pipe(b"s3cret\ns3cret\n", f"{command} --new-user-password=")
    assert_rejected(outcome, "--new-user-password is empty")


def test_colon_with_no_password_warns_that_it_is_part_of_the_name(shell: Shell) -> None:
    outcome = shell.pipe(b"", "user add ann:s3cret --no-password")
    assert (outcome.status, outcome.passwords) == (0, [""])
    assert "part of the user name" in outcome.stderr
    assert "s3cret" not in outcome.stderr


def test_v2_user_with_an_empty_password_is_an_invalid_argument(shell: Shell) -> None:
    outcome = shell.pipe(b"", "v2 user add ann:")
    assert_rejected(outcome, "is empty", "omit the colon")
    assert outcome.status == 1


@pytest.mark.parametrize("command", [ADD, PASSWD])
@pytest.mark.parametrize("keys", [b"\r", b"\x04"], ids=["Enter", "Ctrl-D"])
def test_empty_password_on_a_terminal_is_rejected(shell: Shell, command: str, keys: bytes) -> None:
    assert_rejected(shell.type(keys, command), "is empty")
