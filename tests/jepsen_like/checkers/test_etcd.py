"""The revision-guided checker agrees with brute force, finds every injected anomaly, and searches gaps."""

import random
from itertools import permutations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.jepsen_like.checkers.etcd import examine
from tercet.jepsen_like.checkers.verdict import Limits, Verdict
from tercet.jepsen_like.history.format import (  # fmt: skip
    Comparison,
    Header,
    History,
    Kv,
    Operation,
    Request,
    Response,
    Txn,
    Watch,
    WatchBatch,
    WatchEvent,
)

from tests.tools.synthetic_history import ANOMALIES, etcd_history


def check_etcd(history: History, limits: Limits | None = None) -> Verdict:
    return examine(history, limits).verdict


class ReferenceStore:
    """A naive sequential reference implementation of etcd."""

    def __init__(self) -> None:
        self.revision = 1
        self.keys: dict[str, Kv] = {}

    def put(self, key: str, value: str) -> None:
        self.revision += 1
        old = self.keys.get(key)
        if old is None:
            self.keys[key] = Kv(key, value, self.revision, self.revision, 1)
        else:
            self.keys[key] = Kv(key, value, old.create_revision, self.revision, old.version + 1)

    def apply(self, operation: Operation) -> Response:
        key = operation.key
        if operation.f == "put":
            self.put(key, str(operation.value))
            return Response(self.revision)
        if operation.f == "get":
            found = self.keys.get(key)
            return Response(self.revision, kvs=(found,) if found else (), count=int(found is not None))
        if operation.f == "delete":
            existed = self.keys.pop(key, None) is not None
            self.revision += existed
            return Response(self.revision, count=int(existed))
        assert isinstance(operation.value, Txn)
        (guard,) = operation.value.compare
        found = self.keys.get(key)
        if (found.mod_revision if found else 0) == guard.operand:
            self.put(key, operation.value.then[0].value)
            return Response(self.revision, succeeded=True, responses=(Response(),))
        part = Response(kvs=(found,) if found else (), count=int(found is not None))
        return Response(self.revision, succeeded=False, responses=(part,))


def by_brute_force(history: History) -> bool:
    """Return whether some order of the ok operations and some indeterminate ones explains all responses."""
    known = [o for o in history.operations if o.outcome == "ok"]
    lost = [o for o in history.operations if o.outcome == "info" and o.f != "get"]
    for chosen in range(1 << len(lost)):
        some = known + [o for position, o in enumerate(lost) if chosen >> position & 1]
        if any(explains(order) for order in permutations(some)):
            return True
    return False


def explains(order: tuple[Operation, ...]) -> bool:
    latest = -1
    for operation in order:
        latest = max(latest, operation.invoke)
        if operation.returned is not None and operation.returned < latest:
            return False
    store = ReferenceStore()
    return all(
        store.apply(operation) == operation.result or operation.outcome == "info" for operation in order
    )


def mutated(history: History, rng: random.Random) -> History:
    """Make one random change, which usually makes the history invalid."""
    operations = list(history.operations)
    position = rng.randrange(len(operations))
    operation = operations[position]
    response = operation.result
    if not isinstance(response, Response):
        return history
    choice = rng.randrange(5)
    if choice == 0:
        response = msgspec.structs.replace(response, revision=max(1, response.revision + rng.choice((-1, 1))))
    elif choice == 1 and response.kvs:
        kv = response.kvs[0]
        kv = rng.choice(
            [
                msgspec.structs.replace(kv, value="v1"),
                msgspec.structs.replace(kv, version=kv.version + 1),
                msgspec.structs.replace(kv, mod_revision=kv.mod_revision + 1),
            ]
        )
        response = msgspec.structs.replace(response, kvs=(kv,))
    elif choice == 2 and operation.f == "get":
        response = msgspec.structs.replace(response, kvs=(), count=0)
    elif choice == 3:
        operations[position] = msgspec.structs.replace(operation, outcome="info", returned=None, result=None)
        return msgspec.structs.replace(history, operations=tuple(operations))
    elif choice == 4:
        operations[position] = msgspec.structs.replace(operation, outcome="fail", result=None)
        return msgspec.structs.replace(history, operations=tuple(operations))
    operations[position] = msgspec.structs.replace(operation, result=response)
    return msgspec.structs.replace(history, operations=tuple(operations))


@pytest.mark.costly
@given(
    seed=st.integers(0, 10**9),
    count=st.integers(1, 6),
    lost=st.sampled_from([0.0, 0.3, 0.5]),
    lies=st.integers(0, 2),
)
@settings(max_examples=300, deadline=None)
def test_checker_agrees_with_brute_force(seed: int, count: int, lost: float, lies: int) -> None:
    history = etcd_history(count, seed, processes=3, keys=2, lost=lost, deletes=0.25, txns=0.25)
    rng = random.Random(seed)
    for _ in range(lies):
        history = mutated(history, rng)
    found = check_etcd(history)
    assert found.verdict == ("valid" if by_brute_force(history) else "invalid"), found.reason


@pytest.mark.parametrize("seed", range(20))
def test_correct_history_is_valid_with_many_lost_responses(seed: int) -> None:
    found = check_etcd(etcd_history(500, seed, processes=8, keys=4, lost=0.25, deletes=0.15))
    assert found.verdict == "valid", found.reason
    assert found.steps < 20_000


@pytest.mark.parametrize("lie", sorted(ANOMALIES))
def test_every_injected_anomaly_is_found_and_explained(lie: str) -> None:
    injected = 0
    for seed in range(25):
        correct = etcd_history(150, seed, processes=5, keys=3, lost=0.1)
        broken = ANOMALIES[lie](correct, random.Random(seed))
        if broken is None:
            continue
        injected += 1
        found = check_etcd(broken)
        assert found.verdict == "invalid", f"seed {seed}"
        assert found.reason and found.core and found.objects and found.checked < found.total
    assert injected >= 20


def ok(process: int, f: str, span: tuple[int, int], response: Response, **fields: object) -> Operation:
    return Operation(process, f, span[0], span[1], "ok", key="k", result=response, **fields)  # type: ignore[arg-type]


def test_stale_read_is_valid_only_if_serializable() -> None:
    puts = (
        ok(1, "put", (1, 2), Response(2), value="a"),
        ok(1, "put", (3, 4), Response(3), value="b"),
    )
    old = Response(2, kvs=(Kv("k", "a", 2, 2, 1),), count=1)
    assert check_etcd(History((*puts, ok(2, "get", (5, 6), old)))).verdict == "invalid"
    assert check_etcd(History((*puts, ok(2, "get", (5, 6), old, serializable=True)))).verdict == "valid"


def test_serializable_read_of_an_unwritten_value_is_invalid() -> None:
    put = ok(1, "put", (1, 2), Response(2), value="a")
    read = ok(2, "get", (5, 6), Response(2, kvs=(Kv("k", "b", 2, 2, 1),), count=1), serializable=True)
    assert check_etcd(History((put, read))).verdict == "invalid"


def test_read_of_a_future_write_is_invalid() -> None:
    read = ok(2, "get", (1, 2), Response(2, kvs=(Kv("k", "a", 2, 2, 1),), count=1), serializable=True)
    put = ok(1, "put", (3, 4), Response(2), value="a")
    assert check_etcd(History((read, put))).verdict == "invalid"


def test_indeterminate_delete_explains_a_later_create_revision() -> None:
    operations = (
        ok(1, "put", (1, 2), Response(2), value="a"),
        Operation(2, "delete", 3, key="k"),
        ok(1, "put", (5, 6), Response(4), value="b"),
        ok(1, "get", (7, 8), Response(4, kvs=(Kv("k", "b", 4, 4, 1),), count=1)),
    )
    assert check_etcd(History(operations)).verdict == "valid"
    without = (operations[0], *operations[2:])
    found = check_etcd(History(without))
    assert found.verdict == "invalid"
    assert "no operation can have created revision 3" in found.reason


def lost_puts(*later: Operation) -> History:
    """Return 3 indeterminate puts, one of which created revision 2, followed by ``later``."""
    lost = [Operation(n, "put", n, key="k", value=f"v{n}", lease=n) for n in (1, 2, 3)]
    return History((*lost, *later))


def test_ignore_value_put_identifies_the_indeterminate_put() -> None:
    for value, lease, verdict in (("v1", 1, "valid"), ("v3", 3, "valid"), ("v4", 1, "invalid")):
        kept = ok(4, "put", (10, 11), Response(3), value="", keep="both")
        seen = Response(3, kvs=(Kv("k", value, 2, 3, 2, lease),), count=1)
        assert check_etcd(lost_puts(kept, ok(4, "get", (12, 13), seen))).verdict == verdict


def test_range_comparison_identifies_the_indeterminate_put() -> None:
    for value, verdict in (("v1", "valid"), ("v3", "valid"), ("v4", "invalid")):
        txn = Txn((Comparison("a", "value", "=", value, "z"),), (Request("put", "k", "new"),))
        done = ok(4, "txn", (10, 11), Response(3, succeeded=True, responses=(Response(),)), value=txn)
        assert check_etcd(lost_puts(done)).verdict == verdict


def test_lease_revocation_identifies_the_indeterminate_put() -> None:
    """Revision 3 deletes the key, so it was attached to lease 2."""
    revoked = Operation(4, "revoke", 10, 11, "ok", lease=2, result=Response(3))
    gone = ok(4, "get", (12, 13), Response(3, count=0))
    assert check_etcd(lost_puts(revoked, gone)).verdict == "valid"


def test_external_writers_may_fill_gaps_in_an_open_store() -> None:
    operations = (
        ok(1, "put", (1, 2), Response(2), value="a"),
        ok(1, "put", (5, 6), Response(5), value="b"),
        ok(1, "get", (7, 8), Response(5, kvs=(Kv("k", "b", 2, 5, 3),), count=1)),
    )
    assert check_etcd(History(operations)).verdict == "invalid"
    assert check_etcd(History(operations, header=Header(closed=False))).verdict == "valid"


def test_lease_expiry_deletions_need_no_search() -> None:
    """40 leases expire and a watch sees half of the deletions. The other gaps must be the other keys."""
    count = 40
    puts = [
        ok(1, "put", (2 * n, 2 * n + 1), Response(n + 1), value="v", lease=n) for n in range(1, count + 1)
    ]
    operations = [msgspec.structs.replace(put, key=f"k{put.lease}") for put in puts]
    operations += [Operation(2, "revoke", 200 + n, lease=n) for n in range(1, count + 1) for _ in range(2)]
    # the first leases granted expire last
    seen = [(2 * count + 2 - n, f"k{n}") for n in range(1, count // 2)]
    events = [WatchEvent("delete", Kv(key, "", 0, revision, 0)) for revision, key in seen]
    batches = tuple(
        WatchBatch(1000 + event.kv.mod_revision, event.kv.mod_revision, (event,)) for event in events
    )
    last = Response(2 * count + 1, count=0)
    operations.append(ok(3, "get", (2000, 2001), last, range_end="l"))
    watch = Watch(1, "k", 1, range_end="l", start_revision=2, filters=("put",), batches=batches)
    history = History(tuple(operations), (watch,))
    found = check_etcd(history)
    assert (found.verdict, found.steps < 200) == ("valid", True)


def hard_to_explain() -> History:
    """Return a history with 60 indeterminate writes, more than 20 of which took effect."""
    operations = [ok(1, "put", (1, 2), Response(2), value="a")]
    operations += [Operation(n, "delete", 3 + n, key="k") for n in range(30)]
    operations += [
        Operation(100 + n, "txn", 50 + n, key=f"x{n}", value=Txn((Comparison(f"x{n}", "mod", "=", 0),),
                  (Request("put", f"x{n}", "v"),))) for n in range(30)
    ]  # fmt: skip
    operations.append(ok(1, "put", (200, 201), Response(25), value="z"))
    operations.append(ok(1, "get", (300, 301), Response(25, kvs=(Kv("k", "z", 2, 25, 3),), count=1)))
    return History(tuple(operations))


def test_checker_stops_at_the_step_limit() -> None:
    found = check_etcd(hard_to_explain(), Limits(steps=3000))
    assert found.verdict == "unknown"
    assert "3000 steps" in found.reason
    assert found.steps < 60_000


def test_wrong_read_is_not_valid_under_any_step_limit() -> None:
    """Every candidate for revision 2 creates a key, but a range at that revision is empty."""
    puts = [Operation(number, "put", number, key=f"k{number}", value=str(number)) for number in range(1, 5)]
    history = History((*puts, ok(9, "get", (10, 11), Response(2), range_end="l")))
    verdicts = {check_etcd(history, Limits(steps=steps)).verdict for steps in range(1, 40)}
    assert verdicts == {"unknown", "invalid"}


def test_contradiction_stands_if_search_without_watches_hits_the_limit() -> None:
    silent = Watch(1, "a", 1, range_end="z", start_revision=2, batches=(WatchBatch(400, 25),))
    history = msgspec.structs.replace(hard_to_explain(), watches=(silent,))
    found = check_etcd(history, Limits(steps=3000))
    assert (found.verdict, found.reason) == ("invalid", "no operation can have created revision 3")


@pytest.mark.nightly
def test_100000_operations_need_no_search() -> None:
    found = check_etcd(etcd_history(100_000, 1))
    assert (found.verdict, found.steps) == ("valid", 0)


@pytest.mark.parametrize(
    "operation",
    [
        Operation(1, "dance", 1, 2, "ok", key="k", result=Response(2)),
        Operation(1, "put", 1, 2, "ok", key="k", value="a"),
        Operation(1, "txn", 1, 2, "ok", key="k", result=Response(2, succeeded=True)),
    ],
)
def test_malformed_operation_raises_value_error(operation: Operation) -> None:
    with pytest.raises(ValueError):
        check_etcd(History((operation,)))
