"""The lease checker detects early and late expiry."""

import msgspec

from tercet.jepsen_like.checkers.dispatch import check_history
from tercet.jepsen_like.checkers.lease import check_leases
from tercet.jepsen_like.history.format import (
    Header,
    History,
    Kv,
    Operation,
    Response,
    Watch,
    WatchBatch,
    WatchEvent,
)
from tercet.sim.common.objects import ObjectId

SECOND = 1_000_000_000
LEASE = 77


def at(seconds: float) -> int:
    return int(seconds * SECOND)


GRANT = Operation(0, "grant", at(1), at(1.1), "ok", value=2, result=(LEASE, 2))
EXPIRY = Operation(0, "expire", at(1.2), lease=LEASE, is_note=True)
PUT = Operation(0, "put", at(1.3), at(1.4), "ok", key="k", value="v", lease=LEASE, result=Response(2))
RENEW = Operation(0, "keepalive", at(2), at(2.1), "ok", lease=LEASE, result=2)


def deleted_at(seconds: float) -> Watch:
    batches = (
        WatchBatch(at(1.5), 2, (WatchEvent("put", Kv("k", "v", 2, 2, 1, LEASE)),)),
        WatchBatch(at(seconds), 3, (WatchEvent("delete", Kv("k", "", 0, 3, 0)),)),
    )
    return Watch(1, "k", at(0.5), start_revision=2, batches=batches)


def read_at(seconds: float, *kvs: Kv) -> Operation:
    revision = 2 if kvs else 3
    return Operation(
        1,
        "get",
        at(seconds),
        at(seconds + 0.1),
        "ok",
        key="k",
        result=Response(revision, kvs=kvs, count=len(kvs)),
    )


def test_key_deleted_at_lease_expiry_is_valid() -> None:
    history = History((GRANT, EXPIRY, PUT, RENEW, read_at(6)), (deleted_at(4.2),), Header(healed=at(1)))
    assert check_history(history).verdict == "valid"


def test_key_deleted_before_renewed_lease_expires_is_invalid() -> None:
    history = History((GRANT, EXPIRY, PUT, RENEW), (deleted_at(3.5),))
    found = check_history(history)
    assert (found.verdict, found.checker) == ("invalid", "lease")
    assert "0.500 s before" in found.reason
    assert found.core == (GRANT, RENEW)
    assert found.objects == (ObjectId.lease(LEASE), ObjectId.key("k"))
    assert found.seen == "a watch delivered its deletion at 3.500"
    assert found.time == at(3.5), "the violation is the deletion, not the renewal"
    assert found.watch is not None
    assert found.watch.batches == deleted_at(3.5).batches[1:]


def test_fast_clocks_allow_earlier_expiry() -> None:
    history = History((GRANT, EXPIRY, PUT, RENEW), (deleted_at(3.95),), Header(fast_clocks=0.05))
    assert check_history(history).verdict == "valid"
    strict = msgspec.structs.replace(history, header=Header())
    assert check_history(strict).verdict == "invalid"


def test_revoked_lease_may_end_immediately() -> None:
    revoke = Operation(0, "revoke", at(2.2), at(2.4), "ok", lease=LEASE, result=Response())
    history = History((GRANT, EXPIRY, PUT, RENEW, revoke), (deleted_at(2.3),))
    assert check_history(history).verdict == "valid"


def test_key_that_outlives_its_lease_after_healing_is_invalid() -> None:
    there = read_at(20, Kv("k", "v", 2, 2, 1, LEASE))
    history = History((GRANT, EXPIRY, PUT, RENEW, there), (), Header(healed=at(10)))
    found = check_leases(history)
    assert found.verdict == "invalid"
    assert "5.000 s after" in found.reason
    assert found.objects == (ObjectId.lease(LEASE), ObjectId.key("k"))
    assert check_leases(msgspec.structs.replace(history, header=Header())).verdict == "valid"


def test_lease_expiry_explains_a_revision_gap() -> None:
    after = Operation(2, "put", at(7), at(7.1), "ok", key="x", value="y", result=Response(4))
    assert check_history(History((GRANT, EXPIRY, PUT, after))).verdict == "valid"
    assert check_history(History((GRANT, PUT, after))).verdict == "invalid"
