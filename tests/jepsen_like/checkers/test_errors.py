"""Errors and compactions are checked against request times, and hashes against each other."""

import pytest

from tercet.jepsen_like.checkers.dispatch import check_history
from tercet.jepsen_like.history.format import History, Kv, Operation, Response

COMPACTED_ERROR = "etcdserver: mvcc: required revision has been compacted"
FUTURE = "etcdserver: mvcc: required revision is a future revision"
PUTS = tuple(
    Operation(1, "put", 10 * n, 10 * n + 1, "ok", key="a", value=str(n), result=Response(n + 1))
    for n in range(1, 6)
)
COMPACTED = Operation(2, "compact", 55, 56, "ok", at=4, result=Response(6))
OLD = Response(6, (Kv("a", "2", 2, 3, 2),), 1)


def failed(error: str, at: int, f: str = "get") -> Operation:
    return Operation(3, f, 60, 61, "fail", key="a", at=at, error=error)


def hashed(member: str, found: int, compacted: int = 4) -> Operation:
    return Operation(3, "hash", 70, 71, "ok", at=6, member=member, result=(found, compacted, 0, 6))


@pytest.mark.parametrize(
    ("wrong", "fair"),
    [
        (failed(COMPACTED_ERROR, 4), failed(COMPACTED_ERROR, 3)),
        (failed(FUTURE, 6), failed(FUTURE, 7)),
        (failed(COMPACTED_ERROR, 5, "compact"), failed(COMPACTED_ERROR, 4, "compact")),
        (Operation(3, "compact", 60, 61, "ok", at=7, result=Response(6)),
         Operation(3, "compact", 60, 61, "ok", at=7, result=Response(7))),  # other clients may have written
        (Operation(3, "get", 60, 61, "ok", key="a", at=3, result=OLD),
         Operation(3, "get", 51, 52, "ok", key="a", at=3, result=OLD)),
        (hashed("n2", 8), hashed("n2", 7)),
        (hashed("n2", 7), hashed("n2", 8, 0)),
    ],
)  # fmt: skip
def test_unjustified_result_is_invalid_and_justified_one_is_valid(wrong: Operation, fair: Operation) -> None:
    known = hashed("n1", 8 if wrong.result == (7, 4, 0, 6) else 7)
    known = Operation(3, "hash", 68, 69, "ok", at=6, member="n1", result=known.result)
    assert check_history(History((*PUTS, COMPACTED, fair, known))).verdict == "valid"
    found = check_history(History((*PUTS, COMPACTED, wrong, known)))
    assert (found.verdict, found.checker in ("errors", "hashes")) == ("invalid", True)
