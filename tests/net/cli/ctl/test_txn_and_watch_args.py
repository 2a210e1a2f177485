"""Tests of the parsers for ``txn`` comparisons and ``watch`` arguments."""

from __future__ import annotations

import pytest

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.cli.ctl.commands.kv import key_range
from tercet.net.cli.ctl.commands.txn import read_compare
from tercet.net.cli.ctl.commands.watch_args import BadWatch, parse_watch_args
from tercet.net.cli.ctl.errors import INVALID_INPUT, Failure


@pytest.mark.parametrize(
    ("line", "target", "field", "wanted"),
    [
        (b'ver("k") = "2"', rpc.Compare.VERSION, "version", 2),
        (b'version("k") = "2"', rpc.Compare.VERSION, "version", 2),
        (b'c("k") = "-1"', rpc.Compare.CREATE, "create_revision", -1),
        (b'mod("k") = "7"', rpc.Compare.MOD, "mod_revision", 7),
        (b'value("k") = "x y"', rpc.Compare.VALUE, "value", b"x y"),
        (b'val("k") = "\\x00"', rpc.Compare.VALUE, "value", b"\0"),
        (b'lease("k") = "ff"', rpc.Compare.LEASE, "lease", 255),
        (b'value(`k`) = `a\\"`', rpc.Compare.VALUE, "value", b'a\\"'),
        (b'mod( "k")  =  "7" and more', rpc.Compare.MOD, "mod_revision", 7),
    ],
)
def test_comparison_sets_target_and_value(line: bytes, target: int, field: str, wanted: int | bytes) -> None:
    compare = read_compare(line)
    assert compare.target == target
    assert compare.key == b"k"
    assert compare.WhichOneof("target_union") == field
    assert getattr(compare, field) == wanted


def test_all_comparison_operators_are_parsed() -> None:
    relations = [read_compare(f'mod("k") {sign} "1"'.encode()).result for sign in ("=", "!=", "<", ">")]
    assert relations == [rpc.Compare.EQUAL, rpc.Compare.NOT_EQUAL, rpc.Compare.LESS, rpc.Compare.GREATER]


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        (b"nothing", "malformed comparison: nothing"),
        (b"value(", 'malformed comparison: value(; got value("")  ""'),
        (b'value ("a") = "x"', 'malformed comparison: value ("a") = "x" (unknown target value )'),
        (b"value(`a`) = `x", 'malformed comparison: value(`a`) = `x; got value("a") = ""'),
        (b'value("a"', 'malformed comparison: value("a"; got value("a")  ""'),
        (b'c("a")<"5"', 'malformed comparison: c("a")<"5"; got c("a")  ""'),
        (b'foo("a") = "x"', 'malformed comparison: foo("a") = "x" (unknown target foo)'),
        (b'mod("a") = "x"', 'invalid txn compare request: mod("a") = "x"'),
        (b'mod("a") ~ "1"', 'malformed comparison: mod("a") ~ "1" (unknown result ~)'),
    ],
)
def test_malformed_comparison_is_invalid_input(line: bytes, problem: str) -> None:
    with pytest.raises(Failure) as caught:
        read_compare(line)
    assert (caught.value.status, caught.value.text) == (INVALID_INPUT, problem)


def test_prefix_and_from_key_produce_ranges() -> None:
    assert key_range(b"a", b"", True, False) == (b"a", b"b")
    assert key_range(b"a\xff", b"", True, False) == (b"a\xff", b"b")
    assert key_range(b"a", b"", False, True) == (b"a", b"\0")
    assert key_range(b"", b"", True, False) == (b"\0", b"\0")
    assert key_range(b"a", b"c", False, False) == (b"a", b"c")


def test_watch_keys_come_from_arguments_or_environment() -> None:
    assert parse_watch_args(["a", "b"], -1, {}).keys == (b"a", b"b")
    environment = {"ETCDCTL_WATCH_KEY": "k", "ETCDCTL_WATCH_RANGE_END": "m"}
    assert parse_watch_args([], -1, environment).keys == (b"k", b"m")
    found = parse_watch_args(["a", "echo", "hi"], 1, {})
    assert (found.keys, found.command) == ((b"a",), ("echo", "hi"))
    found = parse_watch_args(["echo"], 0, {"ETCDCTL_WATCH_KEY": "k"})
    assert (found.keys, found.command) == ((b"k",), ("echo",))


@pytest.mark.parametrize(
    ("arguments", "dash", "environment", "problem"),
    [
        ([], -1, {}, "bad number of arguments"),
        (["a"], 1, {}, "bad number of arguments (found separator --, but no commands)"),
        (["a"], -1, {"ETCDCTL_WATCH_KEY": "k"},
         "bad number of arguments (found conflicting environment key)"),
        (["a"], -1, {"ETCDCTL_WATCH_RANGE_END": "z"},
         'ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END="z"'),
    ],
)  # fmt: skip
def test_inconsistent_watch_arguments_are_rejected(
    arguments: list[str], dash: int, environment: dict[str, str], problem: str
) -> None:
    with pytest.raises(BadWatch) as caught:
        parse_watch_args(arguments, dash, environment)
    assert str(caught.value) == problem


def test_watch_with_more_than_two_keys_uses_first() -> None:
    args = parse_watch_args(["a", "b", "c"], -1, {})
    request = args.request(prefix=True, revision=0, prev_kv=False, notify=False)
    assert request == rpc.WatchCreateRequest(key=b"a", range_end=b"b")


def test_watch_with_command_but_no_key_is_rejected() -> None:
    args = parse_watch_args(["echo"], 0, {})
    with pytest.raises(BadWatch, match=r"^bad number of arguments$"):
        args.request(prefix=False, revision=0, prev_kv=False, notify=False)


def test_watch_request_carries_flags() -> None:
    args = parse_watch_args(["a"], -1, {})
    request = args.request(prefix=True, revision=7, prev_kv=True, notify=False)
    assert request == rpc.WatchCreateRequest(key=b"a", range_end=b"b", start_revision=7, prev_kv=True)
