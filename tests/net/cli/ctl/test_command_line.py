"""Tests of tercetctl's command lookup, flag parsing, environment variables and usage errors."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping

import pytest

from tercet.net.cli.ctl.command_lookup import UnknownCommand, all_flags, find, suggestions
from tercet.net.cli.ctl.context import Context
from tercet.net.cli.ctl.definitions.command import Command, Program
from tercet.net.cli.ctl.definitions.etcdctl import ETCDCTL
from tercet.net.cli.ctl.definitions.etcdutl import ETCDUTL
from tercet.net.cli.ctl.run import run_program
from tercet.net.cli.ctl.settings import Settings
from tercet.net.cli.ctl.usage import help_text
from tercet.net.config.goflags.parser import Flag, FlagError, parse_flags

FLAGS = {
    flag.name: flag
    for flag in (
        Flag("limit", "int", 0, "how many"),
        Flag("prefix", "bool", False, "all below", "p"),
        Flag("write-out", "string", "simple", "format", "w"),
        Flag("endpoints", "strings", ("a",), "where"),
        Flag("timeout", "duration", 5.0, "how long"),
    )
}


def run(capfd: pytest.CaptureFixture[str], *words: str, env: Mapping[str, str] = {}) -> tuple[int, str, str]:
    status = run_program(ETCDCTL, words, env)
    out, err = capfd.readouterr()
    return status, out, err


def test_help_of_recover_has_the_description_to_which_errors_refer(capfd: pytest.CaptureFixture[str]) -> None:
    [recover] = [command for command in ETCDUTL.root.children if command.name == "recover"]
    assert run_program(ETCDUTL, ["recover", "--help"], {}) == 0
    assert recover.long
    assert recover.long in "".join(capfd.readouterr())


def test_flags_parse_in_any_syntax_and_position() -> None:
    words = ["a", "--limit=3", "-p", "b", "--write-out", "json", "--timeout=1m", "--", "-x"]
    parsed = parse_flags(FLAGS, words)
    assert parsed.arguments == ["a", "b", "-x"]
    assert parsed.given == {"limit": 3, "prefix": True, "write-out": "json", "timeout": 60.0}
    assert parsed.dash == 2
    assert parse_flags(FLAGS, ["-wjson"]).given == {"write-out": "json"}
    assert parse_flags(FLAGS, ["-pw=json"]).given == {"prefix": True, "write-out": "json"}
    assert parse_flags(FLAGS, ["--prefix=false"]).given == {"prefix": False}
    assert parse_flags(FLAGS, ["--endpoints=a,b", "--endpoints", "c"]).given == {"endpoints": ("a", "b", "c")}


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (["--nope"], "unknown flag: --nope"),
        (["-pz"], "unknown shorthand flag: 'z' in -z"),
        (["--=x"], "bad flag syntax: --=x"),
        (["--limit"], "flag needs an argument: --limit"),
        (["-w"], "flag needs an argument: 'w' in -w"),
        (
            ["--limit=x"],
            'invalid argument "x" for "--limit" flag: strconv.ParseInt: parsing "x": invalid syntax',
        ),
        (
            ["--prefix=maybe"],
            'invalid argument "maybe" for "-p, --prefix" flag:'
            ' strconv.ParseBool: parsing "maybe": invalid syntax',
        ),
    ],
)
def test_invalid_flags_raise_pflag_messages(words: list[str], problem: str) -> None:
    with pytest.raises(FlagError) as caught:
        parse_flags(FLAGS, words)
    assert str(caught.value) == problem


def test_command_is_found_among_flags() -> None:
    path, rest = find(ETCDCTL, ["--endpoints", "x", "member", "-w", "json", "list", "y"])
    assert [command.name for command in path] == ["etcdctl", "member", "list"]
    assert rest == ["--endpoints", "x", "-w", "json", "y"]
    path, _ = find(ETCDCTL, ["snap", "restore", "file"])
    assert [command.name for command in path] == ["etcdctl", "snapshot", "restore"]
    path, _ = find(ETCDCTL, ["compact", "3"])
    assert path[-1].name == "compaction"


def test_unknown_flag_consumes_next_argument() -> None:
    with pytest.raises(UnknownCommand) as caught:
        find(ETCDCTL, ["--frob", "get", "x"])
    assert str(caught.value) == 'unknown command "x" for "etcdctl"\n\nDid you mean this?\n\ttxn\n'


def test_an_unknown_command_is_quoted() -> None:
    with pytest.raises(UnknownCommand) as caught:
        find(ETCDCTL, ["b\udcff\n"])
    assert str(caught.value) == 'unknown command "b\\xff\\n" for "etcdctl"'


def test_non_flag_argument_consumes_no_value() -> None:
    for words in (["-", "get", "x"], ["-=", "get", "x"], ["--a=b", "get", "x"]):
        path, rest = find(ETCDCTL, words)
        assert ([command.name for command in path], rest) == (["etcdctl", "get"], [words[0], "x"])


@pytest.mark.parametrize(
    ("words", "wanted"),
    [(["--help"], True), (["-h"], True), (["--help=false"], False), (["-h", "--help=0"], False),
     (["-ph"], True), (["x", "--", "--help"], False)],
)  # fmt: skip
def test_help_is_parsed_like_any_boolean_flag(words: list[str], wanted: bool) -> None:
    parsed = parse_flags(FLAGS, words)
    assert parsed.help is wanted
    assert "help" not in parsed.given


@pytest.mark.parametrize("words", [["--help", "--nope"], ["--help=x"], ["-hw"], ["--help", "--limit=x"]])
def test_invalid_flags_fail_even_with_help(words: list[str]) -> None:
    with pytest.raises(FlagError):
        parse_flags(FLAGS, words)


def test_suggestions_match_by_distance_or_prefix() -> None:
    assert suggestions(ETCDCTL.root, "putt") == ["put", "auth"]
    assert suggestions(ETCDCTL.root, "frobnicate") == []
    assert "snapshot" in suggestions(ETCDCTL.root, "snap")


@pytest.mark.parametrize("program", [ETCDCTL, ETCDUTL], ids=["etcdctl", "etcdutl"])
def test_every_command_has_a_function_and_a_help_text(program: object) -> None:
    from importlib import import_module

    assert program in (ETCDCTL, ETCDUTL)
    chosen = ETCDCTL if program is ETCDCTL else ETCDUTL

    def walk(path: tuple[Command, ...]) -> None:
        text = help_text(chosen, path)
        assert f" {path[-1].name} " in text.partition("Usage:\n")[2].partition("\n")[0]
        assert len(all_flags(chosen, path)) >= len(chosen.flags)
        if path[-1].run:
            module, _, function = path[-1].run.partition(":")
            assert callable(getattr(import_module(f"tercet.net.cli.ctl.{module}"), function))
        else:
            assert path[-1].children
        for child in path[-1].children:
            walk((*path, child))

    walk((chosen.root,))


@pytest.mark.parametrize("program", [ETCDCTL, ETCDUTL], ids=["etcdctl", "etcdutl"])
def test_no_help_text_has_the_name_of_etcds_tool(program: Program) -> None:
    ours = program.called_as("/usr/bin/another-name")
    pending: list[tuple[Command, ...]] = [(ours.root,)]
    while pending:
        path = pending.pop()
        text = help_text(ours, path)
        assert f"Usage:\n  {program.tercet_name} " in text
        assert program.etcd_name not in text.replace("/etcdctl-check-", "")  # the default prefix of `check`
        pending += [(*path, child) for child in path[-1].children]


def test_help_lists_the_commands_that_etcdctl_lacks() -> None:
    section = help_text(ETCDCTL, (ETCDCTL.root,)).partition("Tercet commands\n")[2].partition("\n\n")[0]
    names = [line.split()[0] for line in section.splitlines()]
    assert names == ["call", "register", "machine", "revert", "served", "top"]


def test_commands_of_older_releases_are_found_but_not_shown() -> None:
    for words in (("snapshot", "restore"), ("snapshot", "status"), ("migrate",)):
        path, _ = find(ETCDCTL, words)
        assert path[-1].name == words[-1]
        assert f"  {words[-1]} " not in help_text(ETCDCTL, path[:-1])


@pytest.mark.parametrize(
    ("words", "status", "problem"),
    [
        (["get"], 128, "get command needs one argument as key and an optional argument as range_end"),
        (["get", "a", "--order=UP"], 4, "bad sort order UP"),
        (["get", "a", "--consistency=x"], 4, 'unknown consistency flag "x"'),
        (["put", "a", "b", "--lease=zz"], 128,
         'bad lease ID (strconv.ParseInt: parsing "zz": invalid syntax), expecting ID in Hex'),
        (["del", "a", "b", "c"], 128,
         "del command needs one argument as key and an optional argument as range_end"),
        (["compaction", "abc"], 1, 'strconv.ParseInt: parsing "abc": invalid syntax'),
        (["lease", "grant", "abc"], 128, 'bad TTL (strconv.ParseInt: parsing "abc": invalid syntax)'),
        (["member", "add", "n", "http://x:1"], 128, "too many arguments, did you mean --peer-urls=http://x:1"),
        (["member", "add", "n4", "--peer-urls=127.0.0.1:1"], 1,
         'parse "127.0.0.1:1": first path segment in URL cannot contain colon'),
        (["member", "add", "n4", "--peer-urls=http://nope"], 1,
         'URL address does not have the form "host:port": http://nope'),
        (["move-leader", "zz"], 128, 'strconv.ParseUint: parsing "zz": invalid syntax'),
        (["role", "grant-permission", "r", "bogus", "k"], 128, "invalid permission type: bogus"),
        (["check", "perf", "--load=zz"], 4, "unknown load option zz"),
        (["watch", "a", "b", "--prefix"], 128, "`range_end` and `--prefix` are mutually exclusive"),
        (["elect", "a", "b", "c"], 128,
         "elect takes one election name argument and an optional proposal argument"),
        (["--cacert", "/no/such.pem", "get", "x"], 128, "open /no/such.pem: no such file or directory"),
        (["--cert", "/no/such.pem", "get", "x"], 128,
         "KeyFile and CertFile must both be present[key: , cert: /no/such.pem]"),
        (["get", "x", "-w", "yaml"], 4, "unsupported output format"),
        (["snapshot", "status", "/no/such.db"], 1, "stat /no/such.db: no such file or directory"),
    ],
)  # fmt: skip
def test_invalid_arguments_give_etcdctl_message_and_status(
    words: list[str], status: int, problem: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run(capfd, *words) == (status, "", f"Error: {problem}\n")


def test_flag_and_its_variable_conflict(capfd: pytest.CaptureFixture[str]) -> None:
    env = {"ETCDCTL_ENDPOINTS": "127.0.0.1:1"}
    status, out, err = run(capfd, "--endpoints", "127.0.0.1:1", "get", "x", env=env)
    assert (status, out) == (1, "")
    assert json.loads(err)["msg"].startswith("conflicting environment variable is shadowed")


def test_unknown_variable_warns_and_known_one_applies(capfd: pytest.CaptureFixture[str]) -> None:
    env = {"ETCDCTL_FOO": "1", "ETCDCTL_WRITE_OUT": "yaml", "ETCDCTL_API": "3"}
    status, _, err = run(capfd, "get", "x", env=env)
    assert status == 4
    warning, error = err.splitlines()
    assert json.loads(warning)["environment-variable"] == "ETCDCTL_FOO"
    assert error == "Error: unsupported output format"


@pytest.mark.parametrize(
    ("words", "env", "warnings"),
    [
        (("get", "x"), {"ETCDCTL_WATCH_KEY": "k"}, ["ETCDCTL_WATCH_KEY"]),
        (("watch", "x"), {"ETCDCTL_CLUSTER": "true"}, ["ETCDCTL_CLUSTER"]),
        (("endpoint", "status"), {"ETCDCTL_CLUSTER": "true"}, []),
        (("get", "x"), {"ETCDCTL_USER": ""}, ["ETCDCTL_USER"]),
        (("get", "x"), {"ETCDCTL_B": "1", "ETCDCTL_A": "2", "ETCDCTLX": "3"}, ["ETCDCTL_B", "ETCDCTL_A"]),
    ],
)
def test_variables_for_other_commands_warn(
    words: tuple[str, ...], env: dict[str, str], warnings: list[str], capfd: pytest.CaptureFixture[str]
) -> None:
    status, _, err = run(capfd, *words, "-w=yaml", env=env)
    *lines, error = err.splitlines()
    assert (status, error) == (4, "Error: unsupported output format")
    assert [json.loads(line)["environment-variable"] for line in lines] == warnings


def test_flag_conflicts_with_empty_variable(capfd: pytest.CaptureFixture[str]) -> None:
    status, out, err = run(capfd, "get", "x", "--user=a:b", env={"ETCDCTL_USER": ""})
    assert (status, out) == (1, "")
    assert json.loads(err)["environment-variable"] == "ETCDCTL_USER"


def settings_of(*words: str, env: Mapping[str, str] = {}) -> Settings:
    """Return the connection settings of a command line."""
    path, rest = find(ETCDCTL, words)
    return Context(ETCDCTL, path, parse_flags(all_flags(ETCDCTL, path), rest), env).settings()


@pytest.mark.parametrize(
    ("flag", "time", "response"),
    [
        ("--keepalive-time=2s", 10.0, 6.0),  # etcd disconnects clients that ping too often
        ("--keepalive-time=30s", 30.0, 6.0),
        ("--keepalive-time=0s", math.inf, 6.0),
        ("--keepalive-timeout=0s", 10.0, 20.0),
    ],
)
def test_keepalive_settings_are_clamped_like_grpc(flag: str, time: float, response: float) -> None:
    found = settings_of("get", "x", flag)
    assert (found.keepalive_time, found.keepalive_timeout) == (time, response)


def test_invalid_boolean_variable_means_false() -> None:
    assert settings_of("get", "x").tls is None
    assert settings_of("get", "x", env={"ETCDCTL_INSECURE_TRANSPORT": "maybe"}).tls is not None
    assert settings_of("get", "x", env={"ETCDCTL_COMMAND_TIMEOUT": "maybe"}).command_timeout == 5.0


def test_invalid_variable_is_reported_with_its_value(capfd: pytest.CaptureFixture[str]) -> None:
    settings_of("get", "x", env={"ETCDCTL_COMMAND_TIMEOUT": "30"})
    record = json.loads(capfd.readouterr().err)
    assert record["environment-variable"] == "ETCDCTL_COMMAND_TIMEOUT"
    assert 'missing unit in duration "30"' in record["error"]


@pytest.mark.parametrize("text", ["a:1, http://b:1,", '"a:1,http://b:1"', "u:p@a:1\nhttp://b:1\n"])
def test_endpoints_are_a_list_without_credentials(text: str) -> None:
    assert settings_of("get", "x", f"--endpoints={text}").endpoints == ("a:1", "http://b:1")
    assert settings_of("get", "x", env={"ETCDCTL_ENDPOINTS": text}).endpoints == ("a:1", "http://b:1")


def test_completion_offers_commands_and_flags(capfd: pytest.CaptureFixture[str]) -> None:
    _, out, _ = run(capfd, "__complete", "member", "")
    offered = [line.split("\t")[0] for line in out.splitlines()]
    assert offered == ["add", "list", "promote", "remove", "update"]
    _, out, _ = run(capfd, "__complete", "get", "--pre")
    assert out == "--prefix\tGet keys with matching prefix\n"
    _, out, _ = run(capfd, "__complete", "sna")
    assert out.startswith("snapshot\t")
    assert run(capfd, "__complete", "nothing", "")[1] == ""


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish", "powershell"])
def test_a_completion_script_names_both_programs(shell: str, capfd: pytest.CaptureFixture[str]) -> None:
    status, out, err = run(capfd, "completion", shell)
    assert (status, err) == (0, "")
    assert "__complete" in out
    assert "etcdctl" in out
    assert "tercetctl" in out


def test_debug_prints_global_flags_without_passwords(capfd: pytest.CaptureFixture[str]) -> None:
    words = ("--debug", "--user=joe:s3cret", "--endpoints=127.0.0.1:1", "--command-timeout=10ms", "get", "a")
    status, _, err = run(capfd, *words, env={"ETCDCTL_DIAL_TIMEOUT": "90s", "ETCDCTL_PASSWORD": "s3cret"})
    lines = err.splitlines()
    assert status != 0
    assert {"ETCDCTL_DIAL_TIMEOUT=1m30s", "ETCDCTL_KEEPALIVE_TIME=2s", "ETCDCTL_HEX=false"} <= set(lines)
    assert {"ETCDCTL_USER=joe", "ETCDCTL_ENDPOINTS=[127.0.0.1:1]", "ETCDCTL_DEBUG=true"} <= set(lines)
    assert "s3cret" not in err
