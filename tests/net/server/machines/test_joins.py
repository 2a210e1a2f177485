"""No join of a worker escapes the check of its lease, and one entry decodes only a limited amount."""

from __future__ import annotations

import pytest

import tercet
from tercet.core.auth.values import Identity
from tercet.core.command import Command, encode_command
from tercet.core.lease.workers import NO_GROUPS, Join, guard_key
from tercet.core.machine import Machine
from tercet.core.raft.types import Entry
from tercet.core.rpc_errors import Status
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.server.machines.joins import JoinChecker
from tercet.net.statemachine.calls.requests import Calls, Request
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.errors import LEASE_NOT_USABLE

from tests.support.net.statemachine.releases import release

SHOP = definition_of(release({"jobs": tercet.JobTable[int, int], "mails": tercet.JobTable[int, int]}))
JOBS = guard_key("shop", "jobs")


def new_checker():
    return JoinChecker({"shop": SHOP})


def decode(checker, *groups):
    """Decode a request, each of whose groups is a method and the arguments of its calls."""
    calls = [Calls("shop", method, arguments) for method, *arguments in groups]
    return checker.decode(Request(Identity("", 0), calls, 0))


def test_each_join_of_a_request_is_found_in_either_form():
    joins = decode(
        new_checker(),
        ("jobs.report", "[5]"),
        ("other.join", "[5]"),
        ("jobs.join", '[5, "node"]', ' {"name": "node", "worker": 6}'),
        ("mails.join", "[7]"),
    )
    assert joins == {
        (2, 0): Join(5, JOBS),
        (2, 1): Join(6, JOBS),
        (3, 0): Join(7, guard_key("shop", "mails")),
    }


@pytest.mark.parametrize("arguments", ["", "[", "{}", '["5"]', "[5," + "[" * 10_000], ids=range(5))
def test_join_without_a_readable_lease_fails(arguments):
    [failure] = decode(new_checker(), ("jobs.join", arguments)).values()
    assert failure.code == Status.INVALID_ARGUMENT


def test_lease_must_exist_and_serves_only_one_table_in_all_requests_of_an_entry():
    machine = Machine()
    grant = rpc.LeaseGrantRequest(ID=5, TTL=60).SerializeToString()
    machine.apply(Entry(1, 1, encode_command(Command.LEASE_GRANT, 0, 0, grant)))
    checker = new_checker()

    def check(*group):
        joins = decode(checker, group)
        checker.check(joins, machine.lessor, NO_GROUPS)
        return list(joins.values())

    invalid, *others = check("jobs.join", "[]", "[6]", "[5]", "[5]")
    assert invalid != LEASE_NOT_USABLE and others == [LEASE_NOT_USABLE, Join(5, JOBS), Join(5, JOBS)]
    assert check("mails.join", "[5]") == [LEASE_NOT_USABLE]


@pytest.mark.parametrize(
    ("first", "last"),
    [(["[5]"] * 1023, "[5]"), (["[5]", "[5]".ljust((256 << 10) - 4)], " ")],
    ids=["joins", "size"],
)
def test_entry_is_full_at_either_limit(first, last):
    checker = new_checker()
    decode(checker, ("jobs.join", *first), ("jobs.report", *first))
    assert not checker.is_full
    decode(checker, ("jobs.join", last))
    assert checker.is_full
