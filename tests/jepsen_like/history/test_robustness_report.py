"""``tercet check`` reads the reports of etcd's robustness tests.

``robustness_report`` has the first 41 requests and one watch of a report that etcd 3.7.4's tests wrote in a
run against Tercet, without indentation and without the redundant ``Metadata``. ``robustness_report_3_6``
has revisions 2 to 8 of a report that etcd 3.6.17's tests wrote in a run against etcd 3.6.17.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeAlias

import pytest
from click.testing import CliRunner

from tercet.jepsen_like.check_command import check

Json: TypeAlias = dict[str, Any]
Edit: TypeAlias = Callable[[list[Json], Json], object]

LEASE_OF_KEY8 = 6293959357398793997
HASH = 765515313  # of the long value, by Go's hash/fnv
LATER = 10**10  # ns after the start; all recorded requests have returned


@pytest.fixture
def verdict(tmp_path: Path) -> Callable[[Edit], tuple[str, str]]:
    """Return a function that edits the calls and the watch of the report, and checks the result."""
    source = Path(__file__).parent / "robustness_report"

    def run(edit: Edit) -> tuple[str, str]:
        files = sorted(source.glob("*/operations.json"))
        calls = [json.loads(line) for file in files for line in file.read_text().splitlines()]
        watch = json.loads((source / "client-2" / "watch.json").read_text())
        edit(calls, watch)
        shutil.rmtree(tmp_path / "report", ignore_errors=True)
        (client := tmp_path / "report" / "client-1").mkdir(parents=True)
        (client / "operations.json").write_text("".join(json.dumps(one, indent=2) + "\n" for one in calls))
        (client / "watch.json").write_text(json.dumps(watch, indent=2))
        (tmp_path / "report" / "traffic.json").write_text("{}")
        (line,) = CliRunner().invoke(check, ["--json", str(tmp_path)]).stdout.splitlines()
        found = json.loads(line)["verdict"]
        return found["verdict"], f"{found.get('property')}: {found.get('reason')}"

    return run


def output(calls: list[Json], kind: str, revision: int) -> Json:
    """Return the output of the first call of a type that returned this revision."""
    outputs = (one["Output"] for one in calls if one["Input"]["Type"] == kind)
    return next(one for one in outputs if one["Revision"] == revision)


def first_kv(calls: list[Json]) -> Json:
    ranges = (one["Output"]["Range"] for one in calls if one["Input"]["Type"] == "range")
    return next(kv for found in ranges for kv in found["KVs"])


def append(calls: list[Json], request: Json, revision: int, **response: object) -> None:
    """Add a call after all others."""
    times = {"Call": LATER + 2 * len(calls), "Return": LATER + 2 * len(calls) + 1}
    result = {"Revision": revision, "Error": "", **response}
    calls.append({"ClientId": 99, "Input": request, "Output": result, **times})


def read(calls: list[Json], key: str, revision: int, *kvs: Json) -> None:
    request = {"Type": "range", "Range": {"Start": key, "End": ""}}
    append(calls, request, revision, Range={"KVs": kvs, "Count": len(kvs)})


def revoke(calls: list[Json], revision: int) -> None:
    append(
        calls, {"Type": "leaseRevoke", "LeaseRevoke": {"LeaseID": LEASE_OF_KEY8}}, revision, LeaseRevoke={}
    )


def long_value(calls: list[Json], hashed: int) -> None:
    """Put a value of 20 bytes in a transaction, whose request has the value itself, and read its hash."""
    put = {"Key": "long", "Value": {"Value": "0123456789abcdefghij"}}
    step = {"Type": "put-operation", "Range": {"Start": "", "End": ""}, "Put": put, "Delete": {"Key": ""}}
    txn = {"Conditions": None, "OperationsOnSuccess": [step], "OperationsOnFailure": None}
    append(
        calls, {"Type": "txn", "Txn": txn}, 12, Txn={"Failure": False, "Results": [{"KVs": None, "Count": 0}]}
    )
    read(calls, "long", 12, {"Key": "long", "Value": {"Hash": hashed}, "ModRevision": 12, "Version": 1})


@pytest.mark.parametrize(("edit", "expected", "reason"), [
    (lambda calls, watch: None, "valid", ""),
    (lambda calls, watch: output(calls, "txn", 4).update(Error="timeout", Txn=None, Revision=0), "valid", ""),
    (lambda calls, watch: (revoke(calls, 12), read(calls, "key8", 12)), "valid", ""),
    (lambda calls, watch: long_value(calls, HASH), "valid", ""),
    (lambda calls, watch: long_value(calls, HASH + 1), "invalid", "value with hash"),
    (lambda calls, watch: first_kv(calls).update(Value={"Value": "other"}), "invalid", "'other'"),
    (lambda calls, watch: first_kv(calls).update(Version=7), "invalid", "version 7"),
    (lambda calls, watch: first_kv(calls).pop("Version"), "invalid", "version 0"),
    (lambda calls, watch: read(calls, "key4", 9), "invalid", "saw revision 9"),
    (lambda calls, watch: read(calls, "key4", 11), "invalid", "count 0, expected 1"),
    (lambda calls, watch: revoke(calls, 11), "invalid", "comparisons do not hold"),
    (lambda calls, watch: watch["Responses"].pop(2), "invalid", "revision 4 is missing"),
    (lambda calls, watch: watch["Responses"][0]["Events"][0].pop("IsCreate"), "invalid", "is_create"),
    (lambda calls, watch: read(calls, "key4", 12), "unknown", "no response or watch shows revision 12"),
    (lambda calls, watch: read(calls, "key4", 10**15), "unknown", "the report is incomplete"),
    (lambda calls, watch: calls[0]["Input"].update(Type="alarm"), "unknown", "value in line 1"),
    (lambda calls, watch: watch["Request"].update(WithFilter=True), "unknown", "WithFilter"),
    (lambda calls, watch: output(calls, "txn", 4).update(Txn=None), "unknown", "incomplete"),
])  # fmt: skip
def test_report_gets_its_verdict(
    verdict: Callable[[Edit], tuple[str, str]], edit: Edit, expected: str, reason: str
) -> None:
    found, text = verdict(edit)
    assert (found, reason in text) == (expected, True), text


def test_story_has_the_names_of_the_clients(verdict: Callable[[Edit], object], tmp_path: Path) -> None:
    verdict(lambda calls, watch: watch["Responses"].pop(2))
    result = CliRunner().invoke(check, [str(tmp_path)])
    assert result.exit_code == 1
    (marked,) = (line for line in result.stdout.splitlines() if line.startswith(">") and "delivers" in line)
    assert " client-1 " in marked


@pytest.mark.parametrize(("pattern", "replacement", "expected", "reason"), [
    ('"Events":null', '"Events":null', "valid", ""),
    ('"Version":1', '"Version":7', "invalid", "version 7"),
    ('"IsProgressNotify":true,"Revision":2', '"IsProgressNotify":true,"Revision":5', "invalid", "progress"),
    # The formats before etcd 3.6.
    (r',"Version":\d+', "", "unknown", "no Version; the supported reports are those of etcd 3.6 and 3.7"),
    ('"Persisted":false', '"PartialResponse":false', "unknown", "those of etcd 3.6 and 3.7"),
])  # fmt: skip
def test_report_of_etcd_3_6_gets_its_verdict(
    tmp_path: Path, pattern: str, replacement: str, expected: str, reason: str
) -> None:
    shutil.copytree(Path(__file__).parent / "robustness_report_3_6", tmp_path / "report")
    replaced = 0
    for path in tmp_path.rglob("*.json"):
        text, count = re.subn(pattern, replacement, path.read_text())
        path.write_text(text)
        replaced += count
    assert replaced
    verdict = json.loads(CliRunner().invoke(check, ["--json", str(tmp_path)]).stdout)["verdict"]
    assert verdict["verdict"] == expected, verdict
    assert reason in verdict.get("reason", "")
