"""The responses of peers that prevent a recovery, by ``tercetutl recover`` or by ``--force-new-cluster``.

``test_survivors.py`` and ``test_force_flag.py`` have these rules in whole clusters, which are costly.
"""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace

import pytest
from msgspec import structs

from tercet.core.incarnation import Incarnation
from tercet.core.repair import StoredVoter
from tercet.core.stored_identity import Cause, Exclusion, Join, Stage
from tercet.net.config.side_files import VOTER
from tercet.net.membership.bootstrap import BootstrapError
from tercet.net.membership.lifecycle.start import latest_members
from tercet.net.membership.survivors import RecoveryRejected, open_survivors

from tests.support.net.startup.bench import (
    CLUSTER,
    ELSEWHERE,
    FLAGS,
    INCARNATION,
    MEMBERS,
    on_bench,
    running,
)

#: With five voters, "a" and one peer are no quorum.
FIVE = (*MEMBERS, *(structs.replace(MEMBERS[0], id=n, peer_urls=(f"http://a:{n}",)) for n in (4, 5)))


def leaderless(name, **changes):
    return running(name, has_leader=False, **changes)


#: The responses by host, and a part of the objection; "": there is none.
RESPONSES = {
    "an older member": ({"b": leaderless("b")}, ""),
    "a newer member": ({"b": leaderless("b", last_term=2)}, "b has the newest data"),
    "a leader": ({"b": running("b")}, "b is running and has a leader"),
    "a quorum": ({"b": leaderless("b"), "c": leaderless("c")}, "3 of 5 voters"),
    "a removal": ({"b": leaderless("b", has_removed_sender=True)}, "was removed"),
    "a rejection": ({"b": "it has another version"}, "b may be running"),
    "another cluster": ({"b": running("b", cluster_id=CLUSTER + 1)}, ""),
}


async def store_with_peers(bench, responses):
    await bench.store(FIVE)
    bench.responses = responses
    for host in ("b", "c"):
        if host not in responses:
            bench.sim.kill(host)


@pytest.mark.parametrize("case", RESPONSES)
@on_bench
async def test_flag_has_no_effect_after_an_objection(bench, case):
    responses, objection = RESPONSES[case]
    await store_with_peers(bench, responses)
    loaded = await bench.load(seconds=30, force_new_cluster=True, **FLAGS)
    assert objection in loaded.ignored_force_reason
    assert len(latest_members(loaded.recovered)) == (5 if objection else 1)
    assert bench.directory.identity().has_used_force_flag


@pytest.mark.parametrize(
    ("reports", "is_rejected"),
    [
        ([leaderless("b")], False),
        ([leaderless("b", last_term=2)], True),
        ([running("b", last_term=2)], False),  # the original cluster keeps its writes, so this is a copy
        ([leaderless("b", last_term=2), leaderless("c"), leaderless("c", member_id=4)], False),
    ],
)
@on_bench
async def test_flag_at_another_address_loses_no_newer_write(bench, reports, is_rejected):
    await bench.store((*FIVE[:3], structs.replace(FIVE[3], peer_urls=(ELSEWHERE,)), FIVE[4]))
    bench.responses = dict(zip(("b", "c", "elsewhere"), reports, strict=False))
    moved = {"listen_peer_urls": ("http://a:7000",), "initial_advertise_peer_urls": ("http://a:7000",)}
    outcome = await bench.start(seconds=30, force_new_cluster=True, **moved, **FLAGS)
    if is_rejected:
        assert isinstance(outcome, BootstrapError) and "b has the newest data" in str(outcome)
    else:
        assert len(latest_members(outcome.recovered)) == 1
    assert bench.directory.identity().has_used_force_flag


@pytest.mark.parametrize("is_foreign", [False, True])
@on_bench
async def test_recovery_takes_the_newest_directory_of_one_incarnation(bench, is_foreign):
    older = bench.config
    await bench.store()
    bench.config = replace(older, data_dir="/newer")
    await bench.store(FIVE, Incarnation(id=8, index=6, created_at=2.0) if is_foreign else INCARNATION)
    with ExitStack() as resources:
        opening = open_survivors(bench.world, [older, bench.config], resources)
        if is_foreign:
            with pytest.raises(RecoveryRejected, match="different incarnations"):
                await opening
        else:
            assert (await opening).newest.data_dir == "/newer"


@on_bench
async def test_recovery_forgets_the_records_of_the_old_incarnation(bench):
    await bench.store()
    directory = bench.directory
    directory.write(VOTER, StoredVoter(CLUSTER, 1, INCARNATION))
    exclusion = Exclusion(1, Cause.INCONSISTENT_DATA, "it differs")
    directory.update_identity(joined=INCARNATION, join=Join(1, Stage.LEARNER), exclusion=exclusion)
    with ExitStack() as resources:
        survey = await open_survivors(bench.world, [bench.config], resources)
        assert "it differs" in survey.consequences()[-1]
        await survey.recover(bench.world)
    identity = directory.identity()
    assert (directory.read(VOTER), identity.joined.id, identity.join, identity.exclusion) == (
        None,
        0,
        None,
        None,
    )
