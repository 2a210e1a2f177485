"""``tercet check`` reports valid or invalid only for input that it understood completely."""

from __future__ import annotations

import bz2
import gzip
import json
import lzma
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeAlias

import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.jepsen_like import check_command
from tercet.jepsen_like.history import edn
from tercet.jepsen_like.history.format import encode
from tercet.net.common import user_files
from tercet.reports.run.report import render_history_report

from tests.support.paths import ROOT
from tests.support.reports.run.story_lines import page_lines, terminal_lines
from tests.tools.synthetic_history import etcd_history

Check: TypeAlias = Callable[..., tuple[str, str]]

#: How one event is written: process, type, f and value.
LAYOUTS = {
    "old console": "INFO  jepsen.util - {}\t:{}\t:{}\t{}\n",
    "console": "INFO [2024-01-05 10:00:00,000] jepsen worker 0 - jepsen.util {}\t:{}\t:{}\t{}\n",
    "new console": "INFO [2026-01-05 10:00:00,000] jepsen worker 0 - jepsen.print {}\t:{}\t:{}\t{}\r\n",
    "jepsen.log": "2024-01-05 10:00:00,000{{GMT}}\tINFO\t[jepsen worker 0] jepsen.util: {}\t:{}\t:{}\t{}\n",
    "history.txt": "{}\t:{}\t:{}\t{}\n",
    "maps": "{{:process {}, :type :{}, :f :{}, :value {}}}\n",
    "records": "#jepsen.history.Op{{:time 5, :process {}, :type :{}, :f :{}, :value {}}}\r\n",
}
EVERY_LAYOUT = pytest.mark.parametrize("layout", LAYOUTS)


def written(events: Sequence[str], layout: str = "maps") -> str:
    """Render events such as ``0 ok write 1``."""
    return "".join(LAYOUTS[layout].format(*event.split(" ", 3)) for event in events)


def done(f: str, value: object, *, process: int = 0, invoked: object = None, end: str = "ok") -> list[str]:
    """Return the invocation and the completion of one operation."""
    invoked = invoked or ("nil" if f in ("read", "get") else value)
    return [f"{process} invoke {f} {invoked}", f"{process} {end} {f} {value}"]


FRESH = [*done("write", 1), *done("read", 1)]
STALE = [*done("write", 1), *done("write", 2), *done("read", 1, process=1)]


def lines(*operations: dict[str, Any], model: str = "cas-register") -> str:
    """Render sequential, successful operations as JSON lines."""
    rows = [
        {"type": "op", "process": 0, "invoke": 2 * n, "returned": 2 * n + 1, "outcome": "ok", **operation}
        for n, operation in enumerate(operations)
    ]
    return "".join(json.dumps(row) + "\n" for row in ({"type": "history", "model": model}, *rows))


@pytest.fixture(scope="module")
def check(tmp_path_factory: pytest.TempPathFactory) -> Check:
    """Run the command on a file with this content; return the verdict and the reason."""
    file = tmp_path_factory.mktemp("check") / "history"

    def run(content: str | bytes, *options: str) -> tuple[str, str]:
        file.write_bytes(content.encode() if isinstance(content, str) else content)
        result = CliRunner().invoke(
            check_command.check, ["--json", *options, str(file)], catch_exceptions=False
        )
        verdict = json.loads(result.stdout)["verdict"]
        assert result.exit_code == ["valid", "invalid", "unknown"].index(verdict["verdict"])
        return verdict["verdict"], verdict.get("reason", "")

    return run


@pytest.mark.costly
@EVERY_LAYOUT
@pytest.mark.parametrize(("events", "expected"), [
    (STALE, "invalid"),
    ([*done("write", 1), ":nemesis info start nil", *done("read", 1)], "valid"),
    ([*done("write", 1), *done("read", "nil")], "invalid"),
    ([*done("write", 1), *done("cas", "[1 2]", end="fail"), *done("read", 1)], "valid"),
    ([*done("write", 1), *done("cas", "[1 2]", end="fail"), *done("read", 2)], "invalid"),
    ([*done("write", 1, end="info"), *done("read", 1, process=1)], "valid"),
    (["0 invoke write 1", *done("read", 1, process=1)], "valid"),
    ([*done("write", "[7 1]"), *done("write", "[8 2]"), *done("read", "[7 1]", invoked="[7 nil]")], "valid"),
    ([*done("write", "[7 1]"), *done("read", "[7 99]", invoked="[7 nil]")], "invalid"),
    ([*done("write", "[7 1]"), *done("read", '["7" 1]', invoked='["7" nil]')], "invalid"),
    ([*done("write", "[7 1]"), *done("write", "[8 2]"), *done("cas", "[7 [1 3]]")], "valid"),
    ([*done("write", "[7 1]"), *done("write", "[8 2]"), *done("read", "[7 1]")], "invalid"),
    ([*done("write", "{:a #{1 2}, :b [3]}"), *done("read", "{:b (3) :a #{2 1}}")], "valid"),
])  # fmt: skip
def test_jepsen_history_gets_its_verdict(check: Check, layout: str, events: list[str], expected: str) -> None:
    assert check(written(events, layout))[0] == expected


@pytest.mark.parametrize("brackets", ["[]", "()"])
def test_edn_history_may_be_one_collection_with_comments(check: Check, brackets: str) -> None:
    nemesis = '{:process :nemesis :type :info :f :kill\n :value #object[java.lang.Object 0x1f "x"]}\n'
    text = f"; a comment\n{brackets[0]}{nemesis}{written(STALE)}{brackets[1]}"
    assert check(text)[0] == "invalid"
    assert check(text[:-1]) == (
        "unknown",
        f"line 2: {brackets[0]!r} is never closed; the input may be truncated",
    )


VALUES = [
    "nil",
    "0",
    "1",
    "1.0",
    "1M",
    '"1"',
    "\\1",
    "true",
    "false",
    '"true"',
    ":a",
    '":a"',
    "a",
    "[1]",
    '"[1]"',
]


@pytest.mark.costly
def test_distinct_edn_values_are_not_conflated(check: Check) -> None:
    for first in VALUES:
        for second in VALUES:
            verdict, _ = check(written([*done("write", first), *done("read", second)]))
            assert verdict == ("valid" if first == second else "invalid"), (first, second)


def test_json_true_and_1_are_not_conflated(check: Check) -> None:
    write_1, write_true = {"f": "write", "value": 1}, {"f": "write", "value": True}
    read_1, read_true = {"f": "read", "result": 1}, {"f": "read", "result": True}
    assert check(lines(write_1, read_true))[0] == "invalid"
    assert check(lines(write_1, read_1, read_true))[0] == "invalid"
    assert check(lines(write_1, write_true, {"f": "cas", "value": [1, 2]}))[0] == "invalid"
    assert check(lines(write_1, read_1, write_true, read_true))[0] == "valid"


@EVERY_LAYOUT
@pytest.mark.parametrize(("events", "line"), [
    (done("add", 1, end="fail"), 3),
    (done("write", 1, end="okay"), 4),
    (["1 ok read 1"], 3),
    (["1 info write 1"], 3),
    (["1 invoke read nil", "1 invoke read nil"], 4),
    (["1 invoke read nil", "1 ok write 1"], 4),
    (done("write", 2, invoked=3), 4),
    (done("cas", 1), 3),
    (done("cas", "[01]"), 3),
    (done("put", '"a"', end="fail"), 3),
    (done("read", "[7 1]", invoked="[7 nil]"), 1),
    (done("read", "[7 1]", invoked="[7 1]"), 3),
    ([":nemesis invoke write 2"], 3),
])  # fmt: skip
def test_unsupported_event_is_unknown_with_its_line(
    check: Check, layout: str, events: list[str], line: int
) -> None:
    verdict, reason = check(written([*done("write", 1), *events], layout))
    assert verdict == "unknown" and reason.startswith(f"line {line}: ")


LOG = written(done("write", 12), "console")
RESULT = {"type": "response", "revision": 2}
READ = "{:process 0 :type :invoke :f :read}\n{:process 0 :type :ok :f :read %s}\n"


@pytest.mark.parametrize(("content", "options", "reason"), [
    ("", "", "the file is empty"),
    ("[]", "--format edn", "nothing to check"),
    ("INFO  jepsen.core - Running test\n", "", "nothing to check"),
    (written(done("write", 1, end="info")), "", "nothing to check"),
    (lines(), "", "nothing to check"),
    (READ % "", "", "line 2: :ok :read has no :value"),
    (READ % ":value 1 :value nil", "", "line 2: a map has a duplicate key"),
    (READ % ":value nil :key 1", "", "line 2: process 0 completes a different"),
    (READ % ":value nil :index 1" * 2, "", "line 4: :index 1 follows 1"),
    (READ % f":value {'[' * 200}", "", "line 2: more than 100 levels"),
    (READ.encode() % b':value "\xff"', "", "line 2: invalid UTF-8"),
    (LOG + "INFO jepsen.core Running test\n" + LOG, "", "line 3: a second test"),
    (LOG + "INFO other.logger 1\t:invoke\t:read\tnil\n", "", "line 3: cannot read"),
    (LOG + written(["1 invoke read nil"], "console") + "INFO [2024", "", "line 3: this invocation has no"),
    (LOG + written(done("read", 12), "console")[:-2], "", "line 4: no newline follows the value 1"),
    (written(done("cas", "[1 2]")), "--model register", "line 2: the register model has no operation"),
    (written(STALE), "--model v2", "line 2: the v2 model does not fit"),
    (written(done("get", 0)), "", "line 2: a get returns a string"),
    (lines({"f": "read", "reslt": 1}), "", "line 2: Object contains unknown field `reslt`"),
    (lines({"f": "read", "value": 1}), "", "line 2: a read has a result but no value"),
    (lines({"f": "read", "serializable": True}), "", "line 2: the cas-register model does not support"),
    (lines({"f": "cas", "value": [None, 1], "result": 0}), "", "line 2: the result of a cas"),
    (lines({"f": "read"}) * 2, "", "line 3: a header must come first"),
    (lines({"f": "get", "result": "a"}, model="v2"), "", "line 2: a completed get needs a v2 response"),
    (lines({"f": "get", "result": RESULT, "view": {"order": "up"}}, model="etcd"), "", "line 2: unexpected"),
    (lines({"f": "put", "value": 1, "result": RESULT}, model="etcd"), "", "line 2: a put needs a string"),
    (encode(etcd_history(5, seed=1)), "--model kv", "item 2: the kv model"),
    (encode(etcd_history(5, seed=1)) * 2, "", "item 7 ends the sequence, but more data follows"),
], ids=lambda value: value if isinstance(value, str) and len(value) < 60 else "")  # fmt: skip
def test_input_that_is_not_understood_is_unknown(
    check: Check, content: str | bytes, options: str, reason: str
) -> None:
    found = check(content, *options.split())
    assert found[0] == "unknown" and found[1].startswith(reason), found


def test_log_messages_between_events_are_skipped(check: Check) -> None:
    events = written(STALE, "console").splitlines(keepends=True)
    noise = "WARN jepsen.core Process 4 crashed\n\tat a.b(c:1)\n {:type :ok, :f :read}\n"
    noise += "INFO jepsen.util Waiting\n"
    assert check(noise + noise.join(events) + noise)[0] == "invalid"


@pytest.mark.parametrize("layout", ["console", "jepsen.log"])
def test_crash_of_a_client_completes_its_operation_as_indeterminate(check: Check, layout: str) -> None:
    crash = "WARN [jepsen worker 1] jepsen.generator.interpreter: Process {} crashed\n\tat a.b(c.java:1)\n"
    before, after = written(["1 invoke write 2"], layout), written(done("read", 2), layout)
    assert check(before + crash.format(1) + after) == ("valid", "")
    assert check(before + crash.format(7) + after)[0] == "unknown"


@pytest.mark.parametrize("encoding", ["gbk", "utf-16", "utf-8-sig"])
def test_messages_may_be_in_any_encoding(check: Check, encoding: str) -> None:
    log = written(STALE, "console") + "WARN jepsen.checker: \u9519\u8bef\n"
    maps = written(STALE) + '{:process :nemesis :type :info :f :kill :value "\u9519\u8bef"}\n'
    assert check(log.encode(encoding))[0] == check(maps.encode(encoding))[0] == "invalid"


def test_error_in_history_txt_may_have_several_lines(check: Check) -> None:
    error = "2\tindeterminate:\n\n{:key 1}\n\tat jepsen.demo.Client.invoke"
    events = ["1 invoke write 2", f"1 info write {error}", *done("read", 2)]
    assert check(written(events, "history.txt")) == ("valid", "")


@pytest.mark.parametrize("events", [
    done("read", "{0 60, 1 40}"),
    [*done("write", 1), *done("write", 2), *done("read", "[1 2]")],
    [*done("write", '"node"'), *done("read", 1), *done("read", 2), *done("read", 3)],
])  # fmt: skip
def test_reads_and_writes_of_another_model_are_unknown(check: Check, events: list[str]) -> None:
    verdict, reason = check(written(events))
    assert verdict == "unknown" and "does not look like a register" in reason
    assert check(written(events), "--model", "cas-register")[0] == "invalid"


def test_maelstrom_keys_start_empty_and_an_aborted_run_is_read_from_its_log(tmp_path: Path) -> None:
    (tmp_path / "node-logs").mkdir()
    (tmp_path / "test.jepsen").write_bytes(b"\0")
    (tmp_path / "jepsen.log").write_text(written([*done("read", 0), *done("write", 3)], "jepsen.log"))
    result = CliRunner().invoke(check_command.check, ["--no-core", str(tmp_path)])
    assert (
        result.exit_code == 1
        and ": unknown" not in result.output
        and "core" not in result.output.replace(str(tmp_path), "")
    )


@settings(max_examples=200, deadline=None)
@given(
    st.lists(
        st.sampled_from([*VALUES, ":b?", ":a/b", "-3", "007", "nilx", '"a :b 1"', "[1 nil]", "[]", ","]),
        max_size=6,
    )
)
def test_flat_edn_maps_are_read_like_other_maps(words: list[str]) -> None:
    def parsed(text: str) -> str | None:
        try:
            return edn.to_text(edn.parse(text))
        except ValueError:
            return None

    entries = " ".join(f":k{n % 4} {word}" for n, word in enumerate(words))
    assert parsed(f"{{{entries}}}") == parsed(f"{{ {entries}}}")  # the space selects the general path


def test_verdict_that_depends_on_the_initial_value_needs_the_option(check: Check) -> None:
    text = written([*done("read", 0), *done("cas", "[0 1]")])
    assert check(text) == ("unknown", "invalid if registers start at nil, valid if at 0: pass --initial")
    assert check(text, "--initial", "0")[0] == "valid"
    assert check(text, "--initial", "nil")[0] == "invalid"


@pytest.mark.costly
@settings(max_examples=60, deadline=None)
@given(st.sampled_from(list(LAYOUTS)), st.data())
def test_damaged_line_never_makes_an_invalid_history_valid(
    check: Check, layout: str, data: st.DataObject
) -> None:
    # The noise has no digits, nil or comment signs: those can turn a history into another well-formed one.
    rows = written(
        [*done("write", 1), *done("write", 2), *done("read", 1, process=1), *done("read", 2)], layout
    )
    damaged = rows.splitlines(keepends=True)
    number = data.draw(st.integers(0, len(damaged) - 1))
    start = data.draw(st.integers(0, len(damaged[number]) - 1))
    end = data.draw(st.integers(start, len(damaged[number])))
    noise = data.draw(st.text(' \t\n:,"[]{}#\\.-xé\0', max_size=4))
    damaged[number] = damaged[number][:start] + noise + damaged[number][end:]
    verdict, reason = check("".join(damaged))
    if verdict == "valid":  # only if a whole completion is gone, which leaves a well-formed history
        assert ":ok" not in damaged[number] and ":read" not in damaged[number]
        assert reason.startswith("no completion for the invocation in line 5")


@settings(max_examples=100, deadline=None)
@given(st.sampled_from(list(LAYOUTS)), st.data())
def test_truncation_never_makes_a_valid_history_invalid(
    check: Check, layout: str, data: st.DataObject
) -> None:
    text = written([*done("write", 123), *done("cas", "[123 45]"), *done("read", 45, process=1)], layout)
    assert check(text[: data.draw(st.integers(0, len(text)))])[0] != "invalid"


def exit_code(*paths: Path) -> int:
    return CliRunner().invoke(check_command.check, list(map(str, paths))).exit_code


def test_directory_is_valid_only_if_every_file_was_checked(tmp_path: Path) -> None:
    assert exit_code(tmp_path) == 2
    (tmp_path / "README.md").write_text("notes")
    assert exit_code(tmp_path) == 2
    (tmp_path / "good.edn").write_text(written(FRESH))
    (tmp_path / "client").mkdir()
    (tmp_path / "loop").symlink_to(tmp_path)
    assert exit_code(tmp_path) == 0
    assert exit_code(tmp_path / "good.edn", tmp_path / "client") == 2
    (tmp_path / "client" / "operations.json").write_text('{\n  "ClientId": 1\n}\n')
    assert exit_code(tmp_path) == 2
    (tmp_path / "stale").write_text(written(STALE))
    assert exit_code(tmp_path) == 1


@EVERY_LAYOUT
def test_core_is_shown_with_every_earlier_operation_of_the_nemesis(layout: str, tmp_path: Path) -> None:
    events = [
        ':nemesis info kill "n3"',
        *done("write", 1),
        ":nemesis info isolate-primary nil",
        *done("write", 2),
        *done("read", 1, process=1),
        ":nemesis info heal nil",
    ]
    file = tmp_path / "history"
    file.write_text(written(events, layout))
    output = CliRunner().invoke(check_command.check, [str(file)]).stdout
    assert terminal_lines(output)[:-1] == [
        '0 nemesis kill "n3"',
        "> 0 p0 write 1, until 1",
        "2 nemesis isolate-primary",
        "> 2 p0 write 2, until 3",
        "> 4 p1 read -> 1, until 5",
    ]
    row = json.loads(CliRunner().invoke(check_command.check, ["--json", str(file)]).stdout)
    assert [event["f"] for event in row["nemesis"]] == ["kill", "isolate-primary"]


def test_report_has_the_story_of_the_terminal_and_the_nemesis(tmp_path: Path) -> None:
    (tmp_path / "good.edn").write_text(written(FRESH))
    (tmp_path / "stale.edn").write_text(written([':nemesis info kill "<n3>"', *STALE]))
    report = tmp_path / "report.html"
    arguments = [str(tmp_path), "--report", str(report)]
    result = CliRunner().invoke(check_command.check, arguments, obj=render_history_report)
    assert result.exit_code == 1 and f"report: {report}" in result.stdout
    page = report.read_text()
    assert "<h1>Linearizability violated" in page
    assert page_lines(page) == terminal_lines(result.stdout)
    assert page_lines(page)[0] == '0 nemesis kill "<n3>"'
    assert page.count('class="row suspect"') == 3


@pytest.mark.parametrize(("origin", "first"), [(10**9, "1.000000"), (1_800_000_000 * 10**9, "0.000000")])
def test_history_with_a_clock_is_told_in_seconds(tmp_path: Path, origin: int, first: str) -> None:
    write = {"f": "write", "value": 1, "invoke": origin, "returned": origin + 20_000}
    read = {"f": "read", "process": 7, "invoke": origin + 30_000, "returned": origin + 50_000}
    (tmp_path / "history").write_text(lines(write, read))
    story = terminal_lines(CliRunner().invoke(check_command.check, [str(tmp_path)]).stdout)
    assert story[0].startswith(f"> {first} p0 write 1")
    assert story[1] == f"> {first[:-2]}30 p7 read -> None, until {first[:-2]}50"


def test_story_says_that_it_has_no_room_for_a_large_core(tmp_path: Path) -> None:
    events = [event for _ in range(30) for event in done("add", 1)]
    (tmp_path / "history").write_text(written([*events, *done("read", 31)]))
    output = CliRunner().invoke(check_command.check, [str(tmp_path)]).stdout
    row = json.loads(CliRunner().invoke(check_command.check, ["--json", str(tmp_path)]).stdout)
    assert f"The check has named {len(row['verdict']['core'])} operations." in output


def maelstrom_store(directory: Path, last_read: int) -> None:
    """Write the files of a ``lin-kv`` test, with Maelstrom's errors, partitions and results."""
    events = [
        ("0 invoke read [0 nil]", ""), ("0 fail read [0 nil]", '[:key-does-not-exist "not found"]'),
        ("0 invoke write [0 2]", ""), ("0 ok write [0 2]", ""),
        (":nemesis info start-partition :majority", ""),
        (':nemesis info start-partition [:isolated {"n1" #{"n2" "n0"}, "n2" #{"n1"}}]', ""),
        ("1 invoke cas [0 [4 1]]", ""), ("1 fail cas [0 [4 1]]", '[:precondition-failed "expected 4"]'),
        ("1 invoke cas [0 [2 3]]", ""), ("1 info cas [0 [2 3]]", ":net-timeout"),
        ("2 invoke write [1 4]", ""), ("2 ok write [1 4]", ""),
        ("0 invoke read [0 nil]", ""), (f"0 ok read [0 {last_read}]", ""),
    ]  # fmt: skip
    for name, layout in {
        "history.edn": "records",
        "history.txt": "history.txt",
        "jepsen.log": "jepsen.log",
    }.items():
        separator = ", :error " if layout == "records" else "\t"
        text = written([event + (error and separator + error) for event, error in events], layout)
        (directory / name).write_text(text)
    results = """{:workload {:results {0 {:linearizable {:configs ({
        :model #knossos.model.CASRegister{:value 3},
        :last-op {:process 0,\n :type :ok,\n :f :read,\n :value 3}})}}},\n :valid? true}\n"""
    (directory / "results.edn").write_text(results)
    with (directory / "jepsen.log").open("a") as log:
        log.write(f"2024-01-05 10:00:01,000{{GMT}}\tINFO\t[jepsen test runner] jepsen.core: {results}")
    (directory / "node-logs").mkdir()
    (directory / "node-logs" / "n0.log").write_text("started")


@pytest.mark.parametrize(("last_read", "expected"), [(2, 0), (3, 0), (1, 1), (4, 1)])
def test_maelstrom_store_is_checked_as_it_is(tmp_path: Path, last_read: int, expected: int) -> None:
    maelstrom_store(tmp_path, last_read)
    for name in ("", "history.edn", "history.txt", "jepsen.log"):
        assert exit_code(tmp_path / name) == expected, name


def test_directory_that_cannot_be_listed_is_unknown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "good.edn").write_text(written(FRESH))
    (tmp_path / "private").mkdir()
    iterdir = Path.iterdir  # file modes do not stop root, so list a missing directory instead
    monkeypatch.setattr(Path, "iterdir", lambda path: iterdir(path / "x" if path.name == "private" else path))
    assert exit_code(tmp_path) == 2


@pytest.mark.parametrize("part", ["check_history", "_print_verdict"])
def test_crash_exits_with_2(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, part: str) -> None:
    (tmp_path / "good.edn").write_text(written(FRESH))
    monkeypatch.setattr(check_command, part, lambda *_, **__: 1 / 0)
    assert exit_code(tmp_path) == 2


@pytest.mark.parametrize("compress", [gzip.compress, bz2.compress, lzma.compress])
def test_compressed_history_is_checked_unless_truncated_or_too_large(
    check: Check, compress: Callable[[bytes], bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    data = compress(written(STALE).encode())
    assert check(data)[0] == "invalid"
    assert "cannot decompress" in check(data[:-5])[1]
    monkeypatch.setattr(user_files, "CONTENT_BYTES_MAX", 100)
    assert "exceeds 100 bytes" in check(data)[1]


def test_only_the_compressed_history_of_a_jepsen_directory_is_checked(tmp_path: Path) -> None:
    (tmp_path / "history.edn.gz").write_bytes(gzip.compress(written(FRESH).encode()))
    (tmp_path / "results.edn.gz").write_bytes(gzip.compress(b"{:valid? true}"))
    assert CliRunner().invoke(check_command.check, [str(tmp_path)]).exit_code == 0


@pytest.mark.parametrize(("events", "expected"), [
    ([*done("read", 0), *done("add", 2), *done("add", -3), *done("read", -1)], "valid"),
    ([*done("add", 2, process=1, end="info"), *done("read", 0), *done("read", 2)], "valid"),
    ([*done("add", 2), *done("read", 4)], "invalid"),
    ([*done("add", 2, end="fail"), *done("read", 2)], "invalid"),
    ([*done("add", 2), *done("read", "#{2}")], "unknown"),
    (done("add", 2), "unknown"),
])  # fmt: skip
def test_counter_is_decided_but_a_set_is_not(check: Check, events: list[str], expected: str) -> None:
    assert check(written(events))[0] == expected


def test_violation_is_shown_on_the_process_that_it_blames(tmp_path: Path) -> None:
    writes = ["11 invoke write 1", "1 invoke write 2", "11 ok write 1", "14 invoke read nil", "1 ok write 2"]
    path = tmp_path / "history.edn"
    path.write_text(written([*writes, *done("read", 1, process=1), "14 ok read 2"]))
    output = CliRunner().invoke(check_command.check, [str(path)]).output
    assert "on p14: cannot linearize the read -> 2 of process 14" in output


@pytest.mark.parametrize("term", [":op'", ":a'/b''", ":a/b/c", "inc'", "+'", "nil'", "#'a.b/c", r'#"\d \"]"'])
def test_terms_that_clojure_adds_to_edn_are_read_whole(term: str) -> None:
    assert edn.to_text(edn.parse(f"{{{term} {term}}}")) == f"[{{{term} {term}}}]"


@pytest.mark.parametrize("text", ["007", "-1x", "1'", "#'", '#"a', '"a"b'])
def test_malformed_edn_token_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="invalid EDN"):
        edn.parse(text)


@pytest.mark.parametrize(("events", "reason"), [
    ([*done("write", 1), *done("read", "nil", end="fail")], "no read has succeeded"),
    ([*done("write", 1, end="fail"), *done("read", "nil")], "no write is known"),
    ([*done("write", 1, end="info"), *done("read", "nil")], "no write is known"),
    ([*done("add", 1, end="fail"), *done("read", 0)], "no write is known"),
    ([*done("read", "nil"), *done("write", 1)], "after a write of its key"),
    ([*done("write", "[7 1]"), *done("read", "[8 nil]", invoked="[8 nil]")], "after a write of its key"),
])  # fmt: skip
def test_history_that_observes_no_write_is_unknown(check: Check, events: list[str], reason: str) -> None:
    found = check(written(events))
    assert found[0] == "unknown" and reason in found[1]


@pytest.mark.parametrize("write", [done("write", 77, end="fail"), done("cas", "[1 77]", end="fail")])
def test_story_shows_the_failed_and_the_later_write_of_a_value(tmp_path: Path, write: list[str]) -> None:
    events = [*write, *FRESH * 40, *done("read", 77, process=1), *done("write", 77, process=2)]
    (tmp_path / "history").write_text(written(events))
    output = CliRunner().invoke(check_command.check, [str(tmp_path)]).stdout
    assert "77 -> failed" in output and re.search("p2 +write 77", output)
    row = json.loads(CliRunner().invoke(check_command.check, ["--json", str(tmp_path)]).stdout)
    assert row["outcomes"]["read"] == {"ok": 41, "fail": 0, "info": 0}


@pytest.mark.parametrize(("result", "expected"), [({"a": [1]}, "valid"), ({"a": [True]}, "invalid")])
def test_events_may_be_json_lines_or_an_array(check: Check, result: object, expected: str) -> None:
    events = [
        {"process": "nemesis", "type": "info", "f": "kill"},
        *({"process": 0, "type": kind, "f": "write", "value": {"a": [1]}} for kind in ("invoke", "ok")),
        {"process": 0, "type": "invoke", "f": "read"},
        {"process": 0, "type": "ok", "f": "read", "value": result},
    ]
    text = "\n".join(map(json.dumps, events))
    assert check(text)[0] == check(json.dumps(events, indent=1))[0] == expected
    assert check(text[:-1])[1].startswith("line 5: ")
    assert "never closed" in check(json.dumps(events)[:-1])[1]


CELL = """
class Cell:
    value = None
    def write(self, value): self.value = value
    def read(self): return self.value
    def get_size(self): return len(self.value or ())
    def typo(self): return self.valeu
    def cas(self, expected, new):
        assert self.value == expected
        self.value = new
"""


@pytest.mark.parametrize(("events", "expected", "reason"), [
    ([*done("write", 1), *done("cas", "[1 2]"), *done("read", 2)], "valid", ""),
    ([*done("write", "{:a #{1}, [2] 0.5}"), *done("get-size", 2, invoked="nil")], "valid", ""),
    ([*done("write", 1, end="info"), *done("read", 1)], "valid", ""),
    ([*done("write", "1 :key 1"), *done("write", "2 :key 2"), *done("cas", "[1 3] :key 1")], "valid", ""),
    (STALE, "invalid", "read -> 1 of process 1"),
    ([*done("write", 1, end="fail"), *done("read", 1)], "invalid", ""),
    ([*done("write", 1), *done("read", 1, end="fail")], "unknown", "nothing to check"),
    (done("typo", "nil"), "unknown", "AttributeError"),
    (done("cas", 1), "unknown", "cannot be called with the value 1"),
    (done("pop", 1), "unknown", "no method 'pop'"),
])  # fmt: skip
def test_class_in_a_file_is_the_model(
    check: Check, tmp_path: Path, events: list[str], expected: str, reason: str
) -> None:
    (tmp_path / "cell.py").write_text(CELL)
    found = check(written(events), "--model", f"{tmp_path}/cell.py:Cell")
    assert found[0] == expected and reason in found[1], found


QUEUES = """
class Shared:
    items = []
    limits = [10]
    def push(self, item): self.items.append(min(item, *self.limits))
    def pop(self): return self.items.pop(0)
class Derived(Shared): pass
class Own(Shared):
    def __init__(self): self.items = []
"""


@pytest.mark.parametrize(("name", "expected", "reason"), [
    ("Shared", "unknown", "Shared.push changes the class attribute items"),
    ("Derived", "unknown", "Derived.push changes the class attribute items"),
    ("Own", "invalid", "cannot linearize the pop"),
])  # fmt: skip
def test_model_that_changes_a_class_attribute_gives_no_verdict(
    check: Check, tmp_path: Path, name: str, expected: str, reason: str
) -> None:
    (tmp_path / "queues.py").write_text(QUEUES)
    popped_twice = [*done("push", 1), *done("pop", 1, invoked="nil") * 2]
    found = check(written(popped_twice), "--model", f"{tmp_path}/queues.py:{name}")
    assert found[0] == expected and reason in found[1], found


def test_lock_of_the_guide_has_the_output_that_it_shows(tmp_path: Path) -> None:
    section = (ROOT / "docs/histories.md").read_text().partition("## Use your own model")[2]
    events, model, _, shown = re.findall(r"(?s)```\w+\n(.*?)```", section)[:4]
    (tmp_path / "lock.jsonl").write_text(events)
    (tmp_path / "lock.py").write_text(model)
    arguments = ["--model", f"{tmp_path}/lock.py:Lock", f"{tmp_path}/lock.jsonl"]
    result = CliRunner().invoke(check_command.check, arguments)
    assert result.exit_code == 1
    assert shown.partition("\n")[2] in result.stdout, result.stdout


def marked_calls(tmp_path: Path, events: Sequence[str]) -> list[str]:
    """Return the calls that the story of a history marks, without their processes and their ends."""
    (tmp_path / "history").write_text(written(events))
    story = terminal_lines(CliRunner().invoke(check_command.check, [str(tmp_path)]).stdout)
    return [re.sub(r"^> | p\d+|, until.*", "", line) for line in story[:-1] if line.startswith(">")]


def test_story_marks_only_the_three_calls_of_a_stale_read(tmp_path: Path) -> None:
    earlier = [*done("write", 2), *done("cas", "[2 1]"), *done("write", 3), *done("cas", "[3 2]")]
    stale = [*done("write", 2), *done("write", 1), *done("cas", "[4 2]", end="fail"), *done("read", 2)]
    assert marked_calls(tmp_path, [*earlier, *stale]) == ["8 write 2", "10 write 1", "14 read -> 2"]


UNKNOWN_WRITE = done("write", 2, process=5, end="info")
#: Each call is needed for the next one, so a core that is invalid on its own has all of them.
PRELUDE = [*done("write", 2), *done("cas", "[2 1]"), *done("cas", "[1 3]"), *done("cas", "[3 2]")]
READ_AFTER_WRITE = [*done("write", 1), *done("read", 2)]


@pytest.mark.parametrize(("events", "marked", "sentence"), [
    (
        [*UNKNOWN_WRITE, *READ_AFTER_WRITE, *READ_AFTER_WRITE],
        ["8 write 2 -> unknown ...", "10 write 1", "12 read -> 2", "14 write 1", "16 read -> 2"],
        "The value must have changed to 2 between the write at 10 and the read at 12, and again between the "
        "write at 14 and the read at 16, but only the write at 8 can have done that, and a call takes effect "
        "at most once.",
    ),
    (
        [*done("cas", "[3 2]", process=5, end="info"), *READ_AFTER_WRITE],
        ["8 cas 3 to 2 -> unknown ...", "10 write 1", "12 read -> 2"],
        "The value must have changed to 2 between the write at 10 and the read at 12, but no call can have "
        "done that: the cas at 8 needs the value 3, which was not possible then.",
    ),
    (
        [
            *UNKNOWN_WRITE, *done("cas", "[2 4]", process=6, end="info"),
            *READ_AFTER_WRITE, *done("write", 1), *done("read", 4),
        ],
        ["12 write 1", "14 read -> 2", "16 write 1", "18 read -> 4"],
        "No order of the marked calls gives their results, whichever other writes have taken effect.",
    ),
], ids=["one write for two changes", "cas that cannot match", "one write for two values"])  # fmt: skip
def test_story_marks_the_decisive_calls_and_explains_why_they_conflict(
    tmp_path: Path, events: list[str], marked: list[str], sentence: str
) -> None:
    assert marked_calls(tmp_path, [*PRELUDE, *events]) == marked
    report = tmp_path / "report.html"
    arguments = [str(tmp_path / "history"), "--report", str(report)]
    output = CliRunner().invoke(check_command.check, arguments, obj=render_history_report).stdout
    assert sentence in output.splitlines()
    assert f"<p>{sentence}</p>" in report.read_text()


def test_plans_of_a_campaign_are_not_histories(tmp_path: Path) -> None:
    (tmp_path / "campaign.jsonl").touch()
    for directory in ("seed-1", "seed-2", "uncounted/seed-3"):
        (tmp_path / directory).mkdir(parents=True)
        (tmp_path / directory / "plan.json").write_text('{\n  "seed": 1\n}\n')
    (tmp_path / "seed-1/history.cbor").write_text(written(FRESH))
    result = CliRunner().invoke(check_command.check, [str(tmp_path)])
    assert result.exit_code == 0 and "plan.json" not in result.stdout
    named = CliRunner().invoke(check_command.check, [str(tmp_path / "seed-2/plan.json")])
    assert named.exit_code == 2 and "this is the plan of a run" in named.stdout


@pytest.mark.parametrize(
    "arguments", ["a.log b.log", "a.log a.log", "link b.log", "own.html b.log", "empty empty"]
)
def test_report_replaces_no_other_file(tmp_path: Path, arguments: str) -> None:
    files = {"a.log": written(STALE), "b.log": written(STALE), "own.html": "<!doctype html>", "empty": ""}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "link").symlink_to("a.log")
    paths = [str(tmp_path / name) for name in arguments.split()]
    result = CliRunner().invoke(check_command.check, ["--report", *paths], obj=render_history_report)
    assert result.exit_code == 2 and "is not overwritten" in result.stderr and paths[0] in result.stderr
    assert {name: (tmp_path / name).read_text() for name in files} == files


def test_report_of_an_earlier_check_is_replaced_or_deleted(tmp_path: Path) -> None:
    report = tmp_path / "page"
    for name, events in (("first.edn", STALE), ("second.edn", STALE), ("valid.edn", FRESH)):
        (tmp_path / name).write_text(written(events))
        arguments = ["--report", str(report), str(tmp_path / name)]
        CliRunner().invoke(check_command.check, arguments, obj=render_history_report)
        assert name in report.read_text() if events is STALE else not report.exists()
