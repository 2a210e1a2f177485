"""Tests of the server's command line: etcd's syntax, precedence and error messages."""

from __future__ import annotations

import contextlib
import dataclasses
import re
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.__main__ import COMMANDS
from tercet.net.config.command_line import HELP, UsageError, flags_text, parse
from tercet.net.config.flag_table import FLAGS, PRINT_AND_EXIT, TABLE, Kind
from tercet.net.config.flag_values import read_value
from tercet.net.config.goflags.parser import FlagError
from tercet.net.config.member_config import MemberConfig
from tercet.net.telemetry.log_rotation import Rotation

NAME_SPELLINGS = [["-name", "n1"], ["-name=n1"], ["--name", "n1"], ["--name=n1"]]


def flag_error(*arguments: str, environment: dict[str, str] | None = None) -> str:
    with pytest.raises(FlagError) as caught:
        parse(arguments, environment or {})
    return str(caught.value)


@pytest.mark.parametrize("words", NAME_SPELLINGS)
def test_all_flag_syntaxes_are_equivalent(words: list[str]) -> None:
    assert parse(words, {}).config.name == "n1"


@pytest.mark.parametrize(("words", "wanted"), [
    (["--pre-vote"], True), (["--pre-vote=false"], False), (["-pre-vote=0"], False), (["--pre-vote=T"], True),
])  # fmt: skip
def test_boolean_flag_takes_value_only_after_equals_sign(words: list[str], wanted: bool) -> None:
    assert parse(words, {}).config.pre_vote is wanted


@pytest.mark.parametrize(("words", "message"), [
    (["-nope"], "flag provided but not defined: -nope"),
    (["--nope=3"], "flag provided but not defined: -nope"),
    (["--data-dri=x"], "flag provided but not defined: -data-dri (did you mean data-dir?)"),
    (["---x"], "bad flag syntax: ---x"),
    (["--=3"], "bad flag syntax: --=3"),
    (["--name"], "flag needs an argument: -name"),
    (["--heartbeat-interval", "abc"], 'invalid value "abc" for flag -heartbeat-interval: parse error'),
    (["--max-txn-ops=-1"], 'invalid value "-1" for flag -max-txn-ops: parse error'),
    (["--quota-backend-bytes=1e3"], 'invalid value "1e3" for flag -quota-backend-bytes: parse error'),
    (["--grpc-keepalive-min-time", "zz"],
     'invalid value "zz" for flag -grpc-keepalive-min-time: parse error'),
    (["--grpc-keepalive-interval=9999999h"],  # Go's durations are int64 nanoseconds
     'invalid value "9999999h" for flag -grpc-keepalive-interval: parse error'),
    (["--quota-backend-bytes=9223372036854775808"],
     'invalid value "9223372036854775808" for flag -quota-backend-bytes: value out of range'),
    (["--pre-vote=xx"], 'invalid boolean value "xx" for -pre-vote: parse error'),
    (["--initial-cluster-state", "foo"],
     'invalid value "foo" for flag -initial-cluster-state: invalid value'),
    (["--listen-client-urls", "foo"],
     'invalid value "foo" for flag -listen-client-urls: URL scheme must be http, https, unix, or unixs: foo'),
    (["--listen-client-urls", "http://127.0.0.1"],
     'invalid value "http://127.0.0.1" for flag -listen-client-urls: '
     'URL address does not have the form "host:port": http://127.0.0.1'),
    (["--listen-client-urls", "http://127.0.0.1:1/path"],
     'invalid value "http://127.0.0.1:1/path" for flag -listen-client-urls: '
     "URL must not contain a path: http://127.0.0.1:1/path"),
])  # fmt: skip
def test_malformed_command_line_raises_etcd_usage_error(words: list[str], message: str) -> None:
    with pytest.raises(UsageError) as caught:
        parse(words, {})
    assert str(caught.value).partition("; write")[0] == message


@pytest.mark.parametrize(("words", "message"), [
    (["extra"], "'extra' is not a valid flag"),
    (["-"], "'-' is not a valid flag"),
    (["--election-timeout", "100"],
     "--election-timeout[100ms] should be at least as 5 times as --heartbeat-interval[100ms]"),
    (["--max-request-bytes", "0"], "--max-request-bytes must be >0: 0 would reject every write"),
    (["--election-timeout", "60000"],
     "--election-timeout[60000ms] is too long, and should be set less than 50000ms"),
    (["--heartbeat-interval", "0"], "--heartbeat-interval must be >0 (set to 0ms)"),
    (["--listen-client-urls", "http://foo:1"], "expected IP in URL for binding (http://foo:1)"),
    (["--listen-client-urls", "http://127.0.0.1:1"],
     "--advertise-client-urls is required when --listen-client-urls is set explicitly"),
    (["--auto-compaction-mode", "foo"], 'unknown auto-compaction-mode "foo"'),
    (["--log-level", "foo"], 'unknown level "foo"'),
    (["--config-file", "/nope"], "open /nope: no such file or directory"),
    (["--enable-log-rotation"],
     "--log-outputs requires a single file path when --log-rotate-config-json is defined"),
    (["--enable-log-rotation", "--log-outputs=a,b"],
     "--log-outputs requires a single file path when --log-rotate-config-json is defined"),
    (["--enable-log-rotation", "--log-outputs=a", "--log-rotation-config-json={"],
     "improperly formatted log rotation config: Input data was truncated"),
    (["--enable-log-rotation", "--log-outputs=a", '--log-rotation-config-json={"maxsize":"x"}'],
     "invalid log rotation config: Expected `int`, got `str` - at `$.maxsize`"),
    (
        ["--max-apply-version=12"],
        "--max-apply-version must be 0 or at least 13, got 12: this build cannot share a cluster with one "
        "that lacks that version, so remove the flag",
    ),
    (["--max-learners=-1"], "--max-learners must be >=0, got -1"),
    (["--experimental-compact-hash-check-time=0s"],
     "--experimental-compact-hash-check-time must be >0 (set to 0s)"),
    (["--experimental-enable-lease-checkpoint-persist"],
     "setting experimental-enable-lease-checkpoint-persist requires experimental-enable-lease-checkpoint"),
    (["--feature-gates=Foo=true"],
     'invalid value "Foo=true" for flag -feature-gates: unrecognized feature gate: Foo'),
    (["--feature-gates=CompactHashCheck"],
     'invalid value "CompactHashCheck" for flag -feature-gates: missing bool value for CompactHashCheck'),
    (["--feature-gates=CompactHashCheck=yes"],
     'invalid value "CompactHashCheck=yes" for flag -feature-gates: invalid value of CompactHashCheck=yes,'
     ' err: strconv.ParseBool: parsing "yes": invalid syntax'),
    (["--enable-v2", "--enable-v2v3=/v2"], "--enable-v2v3 is not supported by this version of Tercet"),
    (["--peer-cert-file", "x.pem"], "KeyFile and CertFile must both be present[key: , cert: x.pem]"),
    (["--key-file=k", "--listen-metrics-urls=https://127.0.0.1:1"],
     "KeyFile and CertFile must both be present[key: k, cert: ]"),
    (["--cipher-suites", "FOO"], 'unexpected TLS cipher suite "FOO"'),
    (["--tls-min-version", "TLS1.1"], 'unexpected TLS version "TLS1.1"'),
    (["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"],
     "min version (TLS1.3) is greater than max version (TLS1.2)"),
    (["--tls-min-version=TLS1.3", "--cipher-suites=TLS_RSA_WITH_AES_128_CBC_SHA"],
     "cipher suites cannot be configured when only TLS1.3 is enabled"),
    (["--peer-cert-allowed-cn=a", "--peer-cert-allowed-hostname=b", "--peer-cert-file=c"],
     'AllowedCN and AllowedHostname are mutually exclusive (cn="a", hostname="b")'),
    (["--listen-client-urls=https://127.0.0.1:1", "--advertise-client-urls=https://127.0.0.1:1"],
     "TLS key/cert (--cert-file, --key-file) must be provided for client url https://127.0.0.1:1 with HTTPS"
     " scheme"),
    (["--v2-deprecation=not-yet"],
     'invalid value "not-yet" for flag -v2-deprecation: invalid value "not-yet" since etcd 3.6;'
     " remove the flag, or add --enable-v2"),
    (["--listen-metrics-urls=https://127.0.0.1:1"],
     "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url https://127.0.0.1:1"),
    (["--listen-peer-urls=https://127.0.0.1:1"],
     "cannot listen on TLS for 127.0.0.1:1: KeyFile and CertFile are not presented"),
    (["--log-outputs=default,stderr"], 'multi logoutput for "default" is not supported yet'),
    (["--logger=foo"], 'unknown logger option "foo"'),
    (["--log-format=xml"], "unknown log format: xml, supported values json, console"),
    (["--auto-compaction-retention=foo"],
     'error parsing CompactionRetention: time: invalid duration "foo"'),
    (["--discovery-srv=a.example", "--initial-cluster=default=http://localhost:2380"],
     'multiple discovery or bootstrap flags are set. Choose one of "initial-cluster", "discovery" or'
     ' "discovery-srv"'),
])  # fmt: skip
def test_invalid_configuration_is_rejected(words: list[str], message: str) -> None:
    assert re.sub(r" \(--[a-z-]+=\S+\)$", "", flag_error(*words)) == message  # ignore the appended flag


def test_certificates_with_plaintext_urls_warn() -> None:
    words = ["--cert-file=c", "--key-file=k", "--client-cert-auth"]
    assert parse(words, {}).warnings == (
        "scheme is HTTP while key and cert files are present; ignoring key and cert files",
        "scheme is HTTP while --client-cert-auth is enabled; ignoring client cert auth for this URL",
    )


def test_certificates_cause_no_warning_on_a_node_without_a_client_port() -> None:
    words = ["--cert-file=c", "--key-file=k", "--client-cert-auth", "--peers=default=localhost:7001"]
    assert not parse(words, {}).warnings
    assert parse([*words, "--listen-client-urls=http://localhost:2379"], {}).warnings


def test_deprecated_flags_work_and_warn() -> None:
    startup = parse(["--debug", "--log-package-levels=x=DEBUG", "--logger=capnslog"], {})
    assert startup.config.log_level == "debug"
    assert [text[:32] for text in startup.warnings] == ["[WARNING] Deprecated '--debug' f",
        "[WARNING] Deprecated '--log-pack", "[WARNING] Deprecated '--logger=c"]  # fmt: skip


@pytest.mark.parametrize(("words", "wanted"), [
    (["--auto-compaction-retention=2"], ("periodic", 7200.0)),
    (["--auto-compaction-retention=5m"], ("periodic", 300.0)),
    (["--auto-compaction-retention=1000", "--auto-compaction-mode=revision"], ("revision", 1000.0)),
    (["--auto-compaction-retention=1us", "--auto-compaction-mode", "revision"], ("revision", 1000.0)),
])  # fmt: skip
def test_retention_without_unit_is_hours_or_revisions(words: list[str], wanted: tuple[str, float]) -> None:
    config = parse(words, {}).config
    assert (config.auto_compaction_mode, config.auto_compaction_retention) == wanted


def test_client_and_peer_tls_flags_reach_config() -> None:
    names = ("cert-file", "key-file", "client-cert-file", "client-key-file", "trusted-ca-file")
    words = [f"--{prefix}{name}={prefix}{name}" for prefix in ("", "peer-") for name in names]
    words += ["--client-crl-file=r", "--peer-crl-file=s", "--client-cert-auth", "--peer-client-cert-auth"]
    words += ["--peer-cert-allowed-cn=cn,other", "--client-cert-allowed-hostname=host"]
    config = parse([*words, "--cipher-suites=TLS_RSA_WITH_AES_128_CBC_SHA", "--auto-tls"], {}).config
    client, peer = config.client_tls, config.peer_tls
    for prefix, found in (("", client), ("peer-", peer)):
        assert found.cert_file == f"{prefix}cert-file"
        assert found.key_file == f"{prefix}key-file"
        assert found.client_cert_file == f"{prefix}client-cert-file"
        assert found.client_key_file == f"{prefix}client-key-file"
        assert found.trusted_ca_file == f"{prefix}trusted-ca-file"
        assert found.client_cert_auth
        assert found.cipher_suites == ("TLS_RSA_WITH_AES_128_CBC_SHA",)
    assert (client.crl_file, peer.crl_file) == ("r", "s")
    assert (client.allowed_hostname, peer.allowed_cn) == (("host",), ("cn", "other"))
    assert (client.auto, peer.auto) == (True, False)


def test_config_file_security_sections_map_to_tls_flags(tmp_path: Path) -> None:
    text = (
        "client-transport-security:\n  cert-file: c\n  key-file: k\n  client-cert-auth: true\n"
        "peer-transport-security:\n  cert-file: p\n  key-file: q\n  allowed-cn: m\n  client-cert-auth: true\n"
    )
    config = parse(write(tmp_path, text), {}).config
    assert (config.client_tls.cert_file, config.client_tls.client_cert_auth) == ("c", True)
    peer = config.peer_tls
    assert (peer.cert_file, peer.key_file, peer.allowed_cn, peer.client_cert_auth) == ("p", "q", ("m",), True)


def test_environment_sets_flags_not_on_command_line() -> None:
    environment = {"ETCD_NAME": "n7", "ETCD_ELECTION_TIMEOUT": "2000", "HOME": "/", "ETCD_DATA_DIR": ""}
    config = parse(["--heartbeat-interval=200"], environment).config
    assert (config.name, config.election_timeout_ms, config.data_dir) == ("n7", 2000, "n7.etcd")
    assert parse(["--data-dir=/data"], {"ETCD_NAME": "n7"}).config.data_dir == "/data"


def test_flag_and_its_variable_conflict() -> None:
    message = flag_error("--name", "a", environment={"ETCD_NAME": "b"})
    assert message.startswith('conflicting environment variable "ETCD_NAME" is shadowed')


def test_invalid_variable_is_named_in_error() -> None:
    message = flag_error(environment={"ETCD_ELECTION_TIMEOUT": "abc"})
    assert message.startswith('invalid value "abc" for ETCD_ELECTION_TIMEOUT: parse error')


def test_unknown_variable_warns_without_its_value() -> None:
    assert parse([], {"ETCD_NOPE": "1"}).warnings == ("unrecognized environment variable ETCD_NOPE",)


def write(directory: Path, text: str) -> list[str]:
    path = directory / "etcd.yml"
    path.write_text(text)
    return ["--config-file", str(path)]


def test_config_file_overrides_flags_and_variables(tmp_path: Path) -> None:
    text = "election-timeout: 3000\nunknown-key: 1\ninitial-cluster-token: x\npre-vote: false\n"
    words = write(tmp_path, text)
    config = parse([*words, "--name=ignored"], {"ETCD_MAX_TXN_OPS": "3"}).config
    assert (config.name, config.election_timeout_ms, config.max_txn_ops) == ("default", 3000, 128)
    assert (config.initial_cluster_token, config.pre_vote) == ("x", False)


def test_config_file_path_can_come_from_environment(tmp_path: Path) -> None:
    _, path = write(tmp_path, "name: filed\n")
    assert parse([], {"ETCD_CONFIG_FILE": path}).config.name == "filed"


@pytest.mark.parametrize(("text", "part"), [
    ("name: [n1\n", "error converting YAML to JSON: yaml:"),
    ("election-timeout: abc\n", "invalid value 'abc' for election-timeout in"),
    ("pre-vote: 3\n", "write true or false"),
    ("listen-client-urls: abc\n", "etcd.yml: URL scheme must be"),
    ("peer-transport-security:\n  cert-file: x.pem\n", "KeyFile and CertFile must both be present"),
    ("- a\n", "need a mapping"),
])  # fmt: skip
def test_invalid_config_file_is_rejected_with_reason(tmp_path: Path, text: str, part: str) -> None:
    assert part in flag_error(*write(tmp_path, text))


def test_unknown_config_file_key_warns(tmp_path: Path) -> None:
    words = write(tmp_path, "nmae: n1\nclient-transport-security: {crt-file: x.pem}\n")
    startup = parse(words, {})
    assert startup.config.name == "default"
    assert startup.warnings == (
        f"unrecognized setting nmae in {words[1]} is ignored (did you mean name?)",
        f"unrecognized setting client-transport-security.crt-file in {words[1]} is ignored",
    )


def test_etcd_sample_config_file_is_accepted(tmp_path: Path) -> None:
    text = (
        "name: 'n1'\ndata-dir:\nsnapshot-count: 10000\ninitial-cluster: 'n1=http://localhost:2380'\n"
        "client-transport-security:\n  cert-file:\n  client-cert-auth: false\nlog-outputs: [stderr]\n"
        "cors:\nproxy: 'off'\nwatch-progress-notify-interval: 600000000000\n"
    )
    assert parse(write(tmp_path, text), {}).config.name == "n1"


def test_unimplemented_flag_warns() -> None:
    warning = "--enable-pprof has no effect in this version of Tercet"
    assert parse(["--enable-pprof"], {}).warnings == (warning,)
    assert parse(["--enable-pprof=false"], {}).warnings == ()


@pytest.mark.parametrize("line", [
    "--cert-file=x", "--key-file=x", "--client-cert-file=x", "--peer-client-key-file=x",
    "--peer-cert-allowed-cn=a --peer-cert-allowed-hostname=b", "--log-outputs=default,default",
    "--max-learners=9223372036854775807", "--test.coverprofile=x",
])  # fmt: skip
def test_unused_or_redundant_settings_are_accepted_as_in_etcd(line: str) -> None:
    config = parse(line.split(), {}).config
    assert config.log_outputs == ("default",) and config.max_learners < 1 << 31


def test_keys_that_etcd_ignores_only_warn(tmp_path: Path) -> None:
    startup = parse(write(tmp_path, "enable-v2v3: /v2\nversion: 3.7.5\n"), {})
    assert len(startup.warnings) == 2


def test_experimental_prefix_is_accepted_and_plain_form_wins() -> None:
    old, new = "--experimental-watch-progress-notify-interval=5s", "--watch-progress-notify-interval=6s"
    assert parse([old], {}).config.watch_progress_notify_interval == 5.0
    assert parse([old, new], {}).config.watch_progress_notify_interval == 6.0


@pytest.mark.parametrize("prefix", ["", "experimental-"])
def test_experimental_flags_reach_config(prefix: str) -> None:
    words = ["max-learners=3", "compact-hash-check-enabled", "compact-hash-check-time=5s", "read-only-lease"]
    config = parse([*(f"--{prefix}{word}" for word in words), "--wal-dir=w"], {}).config
    assert (config.max_learners, config.read_only_lease) == (3, True)
    assert (config.compact_hash_check_enabled, config.compact_hash_check_time) == (True, 5.0)
    assert (config.wal_dir, config.paths.wal) == ("w", "w")
    assert parse([], {}).config.paths.wal == "default.etcd/member/wal"


@pytest.mark.parametrize(("gates", "wanted"), [
    ("InitialCorruptCheck=true,CompactHashCheck=true", (True, True, False)),
    ("AllAlpha=true,CompactHashCheck=false", (True, False, True)),
    (" LeaseCheckpoint = t ,PriorityRequest=true,", (False, False, True)),
    ("", (False, False, False)),
])  # fmt: skip
def test_feature_gates_set_their_flags(gates: str, wanted: tuple[bool, bool, bool]) -> None:
    config = parse([f"--feature-gates={gates}"], {}).config
    found = config.initial_corrupt_check, config.compact_hash_check_enabled, config.enable_lease_checkpoint
    assert found == wanted


def test_log_rotation_and_reuse_port_flags_reach_config() -> None:
    words = ["--enable-log-rotation", "--log-outputs=stderr,a.log", "--socket-reuse-port"]
    config = parse([*words, '--log-rotation-config-json={"MaxSize": 7, "compress": true}'], {}).config
    assert (config.log_rotation, config.socket_reuse_port) == (Rotation(maxsize=7, compress=True), True)
    assert parse(words, {}).config.log_rotation == Rotation()
    assert parse(["--log-outputs=a.log"], {}).config.log_rotation is None


def test_default_cluster_has_one_member() -> None:
    config = parse(["--name", "n1"], {}).config
    assert dict(config.initial_cluster) == {"n1": ("http://localhost:2380",)}
    assert len(config.members()) == 1


def test_urls_are_sorted_and_deduplicated() -> None:
    two = "http://127.0.0.1:2,http://127.0.0.1:1,http://127.0.0.1:2"
    config = parse(["--listen-client-urls", two, "--advertise-client-urls", "http://h:1"], {}).config
    assert config.listen_client_urls == ("http://127.0.0.1:1", "http://127.0.0.1:2")


def test_version_and_help_accept_all_syntaxes() -> None:
    assert [parse([w], {}).show for w in ("--version", "-version", "-h", "--help", "-help")] == [
        "version", "version", "help", "help", "help",
    ]  # fmt: skip


@pytest.mark.parametrize(("text", "seconds"), [
    ("0", 0.0), ("10s", 10.0), ("1h30m", 5400.0), ("100ms", 0.1), ("1.5s", 1.5), ("-2s", -2.0), ("3us", 3e-6),
])  # fmt: skip
def test_go_durations(text: str, seconds: float) -> None:
    assert read_value(FLAGS["grpc-keepalive-interval"], text) == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["", "5", "s", "1x", "1s2", " 1s", "--1s"])
def test_invalid_duration_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="parse error"):
        read_value(FLAGS["grpc-keepalive-interval"], text)


def test_every_visible_flag_appears_in_help_flags() -> None:
    assert parse(["--help-flags"], {}).show == "flags"
    text = flags_text()
    for flag in TABLE:
        if flag.group:
            assert f"--{flag.name} " in text
        assert (flag.kind is Kind.CHOICE) == bool(flag.choices)
    assert len(FLAGS) == len(TABLE)


def test_help_lists_every_command_and_refers_to_the_flags_and_simulate() -> None:
    rows = [line.split("  ")[1] for line in HELP.splitlines() if line.startswith("  ")]
    assert {name for row in rows if row for name in row.split(", ")} == set(COMMANDS)
    assert "tercet --help-flags" in HELP
    assert "tercet.simulate" in HELP


def test_help_and_the_next_prompt_fit_on_one_screen() -> None:
    assert len(HELP.splitlines()) < 24
    assert max(map(len, HELP.splitlines())) < 80


def test_help_flags_has_each_heading_once() -> None:
    text = flags_text()
    headings = [line for line in text.splitlines() if line.endswith(":")]
    assert len(headings) == len(set(headings))


def test_every_flag_is_accepted_with_its_default() -> None:
    for flag in TABLE:
        if flag.name not in PRINT_AND_EXIT:
            words = [f"--{flag.name}={flag.default}", "--advertise-client-urls=http://localhost:2379"]
            assert parse(words, {}).warnings == ()


def test_every_tercet_flag_has_a_config_field_of_the_same_name() -> None:
    """A member would accept a flag without a field, and ignore it."""
    handled_by_name = {"config-file", "machine", "trace", *PRINT_AND_EXIT}
    flags = {flag.name for flag in TABLE if flag.group == "Tercet"} - handled_by_name
    fields = {field.name.replace("_", "-") for field in dataclasses.fields(MemberConfig)}
    assert flags - fields == set(), "add a field for each of these flags to MemberConfig"


def test_config_fields_have_the_defaults_of_their_flags() -> None:
    """Code that builds a ``MemberConfig`` without flags gets the defaults of the fields."""
    parsed = parse([], {}).config
    defaults = {
        field.name: field.default
        for field in dataclasses.fields(MemberConfig)
        if field.default is not dataclasses.MISSING and field.name.replace("_", "-") in FLAGS
    }
    del defaults["feature_gates"]  # the parser lists every gate, including those that are not given
    assert {name: getattr(parsed, name) for name in defaults} == defaults


VALUES = st.text(max_size=12) | st.sampled_from(
    ["", "0", "-1", "true", "1s", "9" * 25, "http://a:1", "http://[::1", "n1=http://a:1,n1=b", ",", "="]
)
ARGUMENTS = st.text(max_size=12) | st.builds("--{}={}".format, st.sampled_from(sorted(FLAGS)), VALUES)


@pytest.mark.costly
@given(st.lists(ARGUMENTS, max_size=4))
@settings(max_examples=150)
def test_arbitrary_arguments_raise_only_flag_error(words: list[str]) -> None:
    with contextlib.suppress(FlagError):
        parse([word for word in words if "config-file" not in word], {})


@pytest.mark.parametrize(("text", "problem"), [
    ("a=http://x:1", 'couldn\'t find local name "default" in the initial cluster configuration'
     " (a=http://x:1)"),
    ("default", "error setting up initial cluster: URL scheme must be http, https, unix, or unixs: "
     " (--initial-cluster=default)"),
    ("default=http://localhost:2380,b=http://localhost:2380",
     "initial cluster default=http://localhost:2380,b=http://localhost:2380 has duplicate url"),
    ("default=http://localhost:2", ""),  # the address is checked later, with DNS
])  # fmt: skip
def test_initial_cluster_errors_are_deferred_until_bootstrap(text: str, problem: str) -> None:
    assert parse(["--initial-cluster", text], {}).config.initial_cluster_problem == problem


@pytest.mark.parametrize(("words", "peers", "clients"), [
    ([], "http://localhost:2380", "http://localhost:2379"),
    (["--listen-peer-urls=http://0.0.0.0:2390"], "http://10.9.8.7:2390", "http://localhost:2379"),
    (["--listen-client-urls=http://0.0.0.0:1,http://127.0.0.1:2", "--advertise-client-urls=http://localhost:2379"],
     "http://localhost:2380", "http://10.9.8.7:1"),
    (["--listen-client-urls=http://0.0.0.0:1", "--advertise-client-urls=http://localhost:1"],
     "http://localhost:2380", "http://localhost:1"),
])  # fmt: skip
def test_wildcard_listener_advertises_default_host(words: list[str], peers: str, clients: str) -> None:
    config = parse(words, {}, "10.9.8.7").config
    assert (config.initial_advertise_peer_urls, config.advertise_client_urls) == ((peers,), (clients,))
    assert config.initial_cluster == {"default": (peers,)}


@pytest.mark.parametrize("flag", [
    "--log-level=loud", "--tls-min-version=9", "--auto-compaction-retention=abc", "--cipher-suites=x",
    "--listen-metrics-urls=http://foo:1",
])  # fmt: skip
def test_invalid_value_error_names_its_flag(flag: str) -> None:
    with pytest.raises(FlagError) as caught:
        parse([flag], {})
    assert str(caught.value).endswith(f" ({flag})")


def test_experimental_corrupt_check_time_enables_the_check() -> None:
    assert parse(["--experimental-corrupt-check-time=5m"], {}).config.corrupt_check_time == 300.0
    assert parse([], {}).config.corrupt_check_time is None


def test_repeated_feature_gates_accumulate_and_are_reported() -> None:
    words = ["--feature-gates=AllBeta=false", "--feature-gates=PriorityRequest=1", "--initial-corrupt-check"]
    enabled = {name for name, _, on in parse(words, {}).config.feature_gates if on}
    assert enabled == {"PriorityRequest", "InitialCorruptCheck"}


@pytest.mark.parametrize("flag", [
    "--snapshot-count=0", "--snapshot-catchup-entries=0", "--compaction-batch-limit=0", "--auth-token-ttl=0",
    "--watch-progress-notify-interval=0", "--listen-peer-urls=", "--log-level=", "--log-level=INFO",
    "--auto-compaction-retention=", "--listen-peer-urls=HTTP://localhost:2380", "--peer-heartbeat-interval=5",
    "--initial-cluster=default=http://localhost:2380,", "--snapshot", "--compaction-batch-limit=-1",
])  # fmt: skip
def test_alternative_spelling_of_a_default_changes_nothing(flag: str) -> None:
    assert parse([flag], {}, "10.9.8.7").config == parse([], {}).config


def test_request_size_above_the_maximum_is_reduced_with_a_warning() -> None:
    startup = parse(["--max-request-bytes=104857600"], {})
    assert startup.config.max_request_bytes == 64 << 20
    assert startup.warnings == ("--max-request-bytes=104857600 is reduced to Tercet's maximum of 67108864",)


def test_member_local_address_is_the_first_routable_peer_address() -> None:
    urls = "--initial-advertise-peer-urls=http://127.0.0.1:1,http://192.0.2.7:1,http://a.example:1"
    assert parse([urls, "--feature-gates=SetMemberLocalAddr=true"], {}).config.local_address == "192.0.2.7"
    assert parse([urls], {}).config.local_address == ""


def test_srv_domain_is_the_peer_server_name_only_without_a_trusted_ca() -> None:
    srv = "--discovery-srv=a.example"
    assert parse([srv], {}).config.peer_tls.server_name == "a.example"
    assert parse([srv, "--peer-trusted-ca-file=ca"], {}).config.peer_tls.server_name == ""


@pytest.mark.parametrize(("text", "flags"), [
    ("quota-backend-bytes: 8.589934592e+09", "--quota-backend-bytes=8589934592"),
    ("quota-backend-bytes: 8e9\nmax-txn-ops: 1_000", "--quota-backend-bytes=8000000000 --max-txn-ops=1000"),
    ("snapshot-count:\t0x10", "--snapshot-count=16"),
    ("\ufeffName: 12:30\npre-vote: n\n---\nname: second", "--name=12:30 --pre-vote=false"),
    ("grpc-keepalive-interval: 6e10\nproxy: off", "--grpc-keepalive-interval=1m"),
    ("initial-cluster-state: ''\nlisten-peer-urls: ''\nauto-compaction-retention: 1",
     "--auto-compaction-retention=1"),
    ('{"socket-options": {"reuse-port": true}}', "--socket-reuse-port"),
    ("peer-transport-security: {allowed-cn: [a, b], skip-client-san-verification: true}",
     "--peer-cert-allowed-cn=a,b --peer-skip-client-san-verification"),
    ("x: &tls {auto-tls: true}\npeer-transport-security: {<<: *tls}", "--peer-auto-tls"),
    ("discovery-config: {token: t, client: {endpoints: ['a:1'], auth: {username: u, password: p}}}",
     "--discovery-token=t --discovery-endpoints=a:1 --discovery-user=u:p"),
    ("listen-client-urls: http://0.0.0.0:1",
     "--listen-client-urls=http://0.0.0.0:1 --advertise-client-urls=http://localhost:2379"),
])  # fmt: skip
def test_config_file_forms_equal_their_flags(tmp_path: Path, text: str, flags: str) -> None:
    assert parse(write(tmp_path, text), {}).config == parse(flags.split(), {}).config
