"""Settings as people type them: each is used, rejected or warned about, whichever way it is given."""

from __future__ import annotations

import json
from collections.abc import Callable
from datetime import timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest

import tercet
from tercet.net.config.command_line import Startup, parse
from tercet.net.config.flag_table import FLAGS, PASSWORD_FLAGS, PRINT_AND_EXIT, TABLE, Kind
from tercet.net.config.flag_values import flag_text
from tercet.net.config.goflags.parser import FlagError

SECRET = "0123456789abcdef" * 4
Source = Callable[[str, str], Startup]


@pytest.fixture
def from_file(tmp_path: Path) -> Callable[..., Startup]:
    def read(text: str, *arguments: str, **variables: str) -> Startup:
        path = tmp_path / "member.yml"
        path.write_bytes(text.encode())
        return parse([f"--config-file={path}", *arguments], variables)

    return read


@pytest.fixture(params=["flag", "variable", "file"])
def source(request: pytest.FixtureRequest, from_file: Callable[..., Startup]) -> Source:
    """Return a function that gives a member one setting as a text."""

    def read(name: str, text: str) -> Startup:
        if request.param == "flag":
            return parse([f"--{name}={text}"], {})
        if request.param == "variable":
            return parse([], {f"ETCD_{name.upper().replace('-', '_')}": text})
        return from_file(f"{name}: {json.dumps(text)}")

    return read


@pytest.mark.parametrize("form", ["{}, {}", "{},{},", " {} ,\t{}\r\n", "{}\n{}\n", ",{},,{}", '"{},{}"'])
def test_lists_accept_spaces_newlines_quotes_and_empty_items(source: Source, form: str) -> None:
    for name, items in {
        "peers": ("default=127.0.0.1", "b=127.0.0.2"),
        "initial-cluster": ("default=http://localhost:2380", "b=http://localhost:1"),
        "listen-metrics-urls": ("http://127.0.0.1:1", "http://127.0.0.1:2"),
        "machine": ("a.py:A", "b.py:B"),
        "peer-cert-allowed-cn": ("node a", "node b"),
        "feature-gates": ("CompactHashCheck=true", "LeaseCheckpoint=true"),
    }.items():
        startup = source(name, form.format(*items))
        assert startup == source(name, ",".join(items))
        assert not startup.warnings


@pytest.mark.parametrize(("name", "text", "part"), [
    ("machine-call-timeout", "5", "with a unit"),
    ("machine-call-timeout", "0", "must be >0, got 0s"),
    ("machine-call-timeout", "-1s", "must be >0, got -1s"),
    ("election-timeout", "1s", "without a unit"),
    ("quota-backend-bytes", "8GB", "8GB"),
    ("initial-cluster-state", "New", "write existing or new"),
    ("audit-log", "false", "no switch"),
    ("tls-dir", "1", "no switch"),
    ("trace", "-", "cannot be standard output"),
    ("peer-cert-allowed-cn", ",", "has no items"),  # an empty list would allow every name
    ("peers", " ", "has no items"),
    ("listen-metrics-urls", "http://127.0.0.1:1 http://127.0.0.1:2", "with commas"),
    ("listen-metrics-urls", "http://[127.0.0.1]:1", "[127.0.0.1]"),
    ("peers", "default=a b=c", "commas between"),
    ("peers", "default=[::1],b=[0::1]", "for both default and b"),
    ("log-level", "info\r", "info\\r"),
])  # fmt: skip
def test_invalid_value_is_rejected_from_every_source(source: Source, name: str, text: str, part: str) -> None:
    with pytest.raises(FlagError) as caught:
        source(name, text)
    assert part in str(caught.value)


@pytest.mark.parametrize("address", [
    "0.0.0.0", "[0.0.0.0]", "[::]", "[::0]", "[::ffff:0.0.0.0]", "0", "h:0", "h:65536", "224.0.0.1",
    "255.255.255.255", "[ff02::1]", "[fe80::1]", "7001", "10.0.1", "10.0.0.256", "010.0.0.1", "0x7f.1",
    "[1:2]", "a..b", ".a", "-", "x" * 64, "", ":2380", "*",
])  # fmt: skip
def test_peer_address_that_cannot_be_dialed_is_rejected(address: str) -> None:
    with pytest.raises(FlagError) as caught:
        parse([f"--peers=default=a,b={address}"], {})
    assert f"'b={address}'" in str(caught.value)


@pytest.mark.parametrize(("address", "url"), [
    ("[127.0.0.1]:7", "127.0.0.1:7"), ("[Node-1]", "node-1:2380"), (" a.example.", "a.example.:2380"),
    ("[fe80::1%eth0]", "[fe80::1%eth0]:2380"), ("123456789012", "123456789012:2380"), ("my_db", "my_db:2380"),
])  # fmt: skip
def test_unusual_peer_address_is_accepted(address: str, url: str) -> None:
    config = parse([f"--peers=default={address}"], {}).config
    assert config.peers == {"default": f"http://{url}"}
    assert not config.initial_cluster_problem


@pytest.mark.parametrize(("name", "text", "part"), [
    ("peers", "default=127.0.0.1,b=192.0.2.2", "default at http://127.0.0.1:2380, a loopback address"),
    ("peers", "default=a,b=localhost", "b at http://localhost:2380, a loopback address"),
    ("initial-cluster", "default=http://localhost:2380,b=http://b:1", "a loopback address"),
    ("initial-cluster", "default=http://a:1,b=http://0.0.0.0:1", "other hosts cannot dial"),
    ("data-dir", "data\r", '"data\\r" literally'),
    ("initial-cluster-token", '"x"', "with its quotes"),
    ("data-dir", "~/data", "without expanding"),
    ("name", "${NAME}", "without expanding"),
    ("wal-dir", "--pre-vote", "the next flag"),
    ("wal-dir", "false", "a boolean"),
    ("metrics", "Extensive", "means basic"),
    ("bcrypt-cost", "40", "selects the default"),
    ("cors", "https://a.example/", "matches no origin"),
    ("host-whitelist", "::1,a.example:2379", '"a.example:2379" matches no host'),
    ("auto-compaction-retention", "-1h", "is negative"),
    ("discovery-password", " p", "without --discovery-user"),
    ("log-rotation-config-json", "{}", "has no effect"),
])  # fmt: skip
def test_suspicious_value_causes_one_warning(source: Source, name: str, text: str, part: str) -> None:
    (warning,) = source(name, text).warnings
    assert part in warning


@pytest.mark.parametrize(("line", "part"), [
    ("--name=a --name=b", "--name is repeated"),
    ("--max-learners=2 --experimental-max-learners=3", "--experimental-max-learners is ignored"),
    ("--initial-corrupt-check --feature-gates=InitialCorruptCheck=0", "--initial-corrupt-check is ignored"),
    ("--auto-compaction-mode=revision --auto-compaction-retention=1s", "means 1000000000 revisions"),
    ('--audit-log=a --log-rotation-config-json={"max_size":1}', 'ignores "max_size"'),
])  # fmt: skip
def test_flag_that_another_one_defeats_causes_a_warning(line: str, part: str) -> None:
    (warning,) = parse(line.split(), {}).warnings
    assert part in warning


@pytest.mark.parametrize(("line", "part"), [
    ("--pre-vote false", "write --pre-vote=false"), ("--peers default=a, b=b", "put quotes around"),
    ("--discovery-password two words", r"'\*\*\*' is not a valid flag"),
])  # fmt: skip
def test_stray_argument_is_explained(line: str, part: str) -> None:
    with pytest.raises(FlagError, match=part):
        parse(line.split(), {})


def test_flags_and_variables_that_a_file_overrides_are_named(from_file: Callable[..., Startup]) -> None:
    text = "name: a\ndata-dir: d\nlog-level: warn"
    startup = from_file(text, "--name=a", "--data-dir=e", ETCD_LOG_LEVEL="warn", ETCD_DISCOVERY_PASSWORD="p")
    (warning,) = startup.warnings
    assert warning.endswith("has all settings: --data-dir, ETCD_DISCOVERY_PASSWORD")


@pytest.mark.parametrize(("text", "line"), [
    ("peers:\r\n  default: a\r\n  b: '[fd00::1]:7'\r\n", "--peers=default=a,b=[fd00::1]:7"),
    ("peers:\n- default: a\n- b=b", "--peers=default=a,b=b"),
    ("initial-cluster: {default: 'http://localhost:2380'}", ""),
    ("feature-gates: {CompactHashCheck: true}", "--feature-gates=CompactHashCheck=true"),
    ("pre-vote: 0\nenable-ui: On", "--pre-vote=0 --enable-ui"),
    ("snapshot-count: 18446744073709551615", "--snapshot-count=18446744073709551615"),
    ("snapshot-count: !!int 0100\nname: 010\ndata-dir: ~\n---\n", "--snapshot-count=64 --name=010"),
    ("corrupt-check-time: 5000000000", "--corrupt-check-time=5s"),
    ("<<: {name: a}\nname: b", "--name=b"),
])  # fmt: skip
def test_yaml_forms_equal_their_flags(from_file: Callable[..., Startup], text: str, line: str) -> None:
    startup = from_file(text)
    assert startup.config == parse(line.split(), {}).config
    assert not startup.warnings


@pytest.mark.parametrize(("text", "line", "part"), [
    ("name: a\nname: b", "--name=b", "sets name more than once"),
    ("name: b\nName: a", "--name=b", "sets name more than once"),
    ("socket-options: {reuse-port: true}\nsocket-options:", "", "sets socket-options more than once"),
    ("client-transport-security: {crl-file: a}\nclient-crl-file: b", "--client-crl-file=a", "more than once"),
    ("name: a\n---\nname: b", "--name=a", "several documents"),
    ("name: a\n---\n[", "--name=a", "several documents"),
    ("# nothing", "", "has no settings"),
    ("config-file: other.yml", "", "config-file"),
    ("corrupt-check-time: 5", "--corrupt-check-time=5ns", "means 5 nanoseconds"),
])  # fmt: skip
def test_doubtful_yaml_keeps_the_meaning_of_etcd_and_warns(
    from_file: Callable[..., Startup], text: str, line: str, part: str
) -> None:
    startup = from_file(text)
    assert startup.config == parse(line.split(), {}).config
    (warning,) = startup.warnings
    assert part in warning


@pytest.mark.parametrize(("text", "part"), [
    ("machine-call-timeout: 5", "with a unit"),
    ("peers: {default: a, default: b}", "default twice"),
    ("peers: {default: }", "need a text"),
    ("peers:\n  default: [127.0.0.1]", "put quotes around brackets"),
    ("data-dir: [a, b]", r"\['a', 'b'\] for data-dir"),
    ("log-outputs: [stderr, ~]", "need a text"),
    ("max-txn-ops: !!int x", "'x' for max-txn-ops"),
    ("socket-options:\n\treuse-port: true", "line 2.*not tabs"),
    ("ETCD_NAME=a", "name: value"),
    ("name: &a [*a]", "recursive"),
])  # fmt: skip
def test_invalid_yaml_names_the_cause(from_file: Callable[..., Startup], text: str, part: str) -> None:
    with pytest.raises(FlagError, match=part):
        from_file(text)


def messages(read: Callable[..., Startup], *arguments: Any) -> str:
    try:
        startup = read(*arguments)
    except FlagError as error:
        return str(error)
    return " ".join((*startup.warnings, startup.config.initial_cluster_problem))


@pytest.mark.costly
def test_no_setting_shows_a_credential_or_a_control_character(source: Source) -> None:
    for flag in TABLE:
        if flag.name in PRINT_AND_EXIT or flag.kind is Kind.OBSOLETE:
            continue
        for text in ("a\x1b[2J\r", "http://u:hunter2@h:1", "a=http://u:hunter2/x@h:1", SECRET):
            shown = messages(source, flag.name, text)
            assert shown.isprintable(), flag.name
            assert "hunter2" not in shown and SECRET not in shown, shown


@pytest.mark.parametrize("word", ["---discovery-password=hunter2", "--peers=a=u:hunter2@h", SECRET])
def test_malformed_argument_shows_no_credential(word: str) -> None:
    assert "***" in messages(parse, [word], {})


@pytest.mark.parametrize("value", ["[hunter2]", "!hunter2", "{hunter2}", "'hunter2 '", "*hunter2"])
def test_malformed_yaml_shows_no_password(from_file: Callable[..., Startup], value: str) -> None:
    for name in PASSWORD_FLAGS:
        assert "hunter2" not in messages(from_file, f"{name}: {value}")


@pytest.mark.parametrize(("name", "value", "text"), [
    ("cors", {"http://a"}, "http://a"),
    ("listen-client-urls", (f"http://h:{port}" for port in (1, 2)), "http://h:1,http://h:2"),
    ("initial-cluster", {"a": "http://h:1"}, "a=http://h:1"),
    ("peers", {"a": ip_address("10.0.0.1")}, "a=10.0.0.1"),
    ("quota-backend-bytes", 8e9, "8000000000"),
    ("machine-call-timeout", timedelta(seconds=90), "1m30s"),
    ("data-dir", Path("a"), "a"),
])  # fmt: skip
def test_python_value_becomes_the_text_of_its_flag(name: str, value: object, text: str) -> None:
    assert flag_text(FLAGS[name], value) == text


@pytest.mark.parametrize("keywords", [
    {"data_dir": b"a"}, {"data_dir": ["a", "b"]}, {"audit_log": False}, {"tls": True}, {"cors": True},
    {"peers": {"default": None}}, {"peers": {"default": ("h", 1)}}, {"peers": {"default": "a,b=b"}},
    {"peer_cert_allowed_cn": ["Acme, Inc"]}, {"peer_cert_allowed_cn": [""]}, {"cors": {"a": "b"}},
    {"timeout": "5s"}, {"timeout": True},
])  # fmt: skip
def test_keyword_of_a_member_with_another_type_is_rejected(keywords: dict[str, Any]) -> None:
    (value,) = keywords.values()
    with pytest.raises(TypeError) as caught:
        tercet.member(**keywords)
    assert repr(value) in str(caught.value)


@pytest.mark.parametrize(("endpoints", "keywords", "part"), [
    (["h:1 h:2"], {}, "with commas"),
    (["h:99999"], {}, "'h:99999'"),
    (["fd00::1"], {}, "'fd00::1'"),
    (["h\x1b:1"], {}, r"'h\x1b:1'"),
    (["http://u:hunter2@h:1"], {}, "'http://u:***@h:1'"),
    (["http://me@example.org:hunter2@h:1"], {}, "'http://me@example.org:***@h:1'"),
    (["me@example.org:hunter2@h:1"], {}, "'me@example.org:***@h:1'"),
    ([":hunter2@h:1"], {}, "':***@h:1'"),
    (["http://u:two words@h:1"], {}, "'http://u:***@h:1'"),
    ([","], {}, "has no items"),
    (["h", 2379], {}, "must be texts"),
    ([None], {}, "must be texts"),
    (["h:1"], {"timeout": float("nan")}, "got nan"),
    (["h:1"], {"auto_sync_interval": "5s"}, "got '5s'"),
    (["h:1"], {"insecure_skip_tls_verify": "false"}, "got 'false'"),
])  # fmt: skip
def test_invalid_argument_of_connect_is_shown(endpoints: Any, keywords: dict[str, Any], part: str) -> None:
    with pytest.raises((TypeError, ValueError)) as caught:
        tercet.connect(*endpoints, **keywords)
    assert part in str(caught.value)
