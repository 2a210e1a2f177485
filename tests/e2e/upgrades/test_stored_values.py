"""Values that leave out attributes, and served keys, are read whole (``tests.support.e2e.stored_values``)."""

from __future__ import annotations

from decimal import Decimal
from pathlib import Path

import pytest
import trio

import tercet

from tests.support.e2e.processes import TIMEOUT, Cluster, Member, wait_until
from tests.support.e2e.profiles import VALUES, Declined, Page, Profile, Profiles, Session
from tests.support.e2e.samples import each_stored, extract, restore, tercetctl, unpack
from tests.support.e2e.stored_values import FLAGS

pytestmark = pytest.mark.costly

PROFILE = Profile(*VALUES)
#: Release 0.3 has stored neither unset fields nor the types of an error's args.
WITHOUT_MARKS = "a665b420"


def check_marks(db: tercet.SyncClient) -> None:
    for profile in db.call(Profiles.read).values():
        assert profile.plan.model_fields_set == {"tier"}
    with pytest.raises(Declined) as raised:
        db.call(Profiles.pay, idempotency_key="declined")
    assert raised.value.args == (Decimal("1.10"),)


def check_values(db: tercet.SyncClient, member: Member, stored: Path) -> None:
    if WITHOUT_MARKS not in stored.name:
        check_marks(db)
    rows = {"json row": PROFILE, "typed row": PROFILE}
    assert db.call(Profiles.read) == rows
    # The state machine is still closed, so only a stored result can succeed.
    assert db.call(Profiles.put, "typed row", *VALUES, idempotency_key="typed") == PROFILE
    assert db.call(Profiles.turn, Page(), idempotency_key="page") == Page(number=2, size=20)
    tercetctl(member, "machine", "retry-timer", "profiles", "json timer", "typed timer")  # resets the delays
    db.call(Profiles.set_closed, False)
    wait_until("both timers have fired", lambda: len(db.call(Profiles.read)) == 4)
    assert db.call(Profiles.read) == rows | {"json timer": PROFILE, "typed timer": PROFILE}


async def take_over_the_stored_key(endpoint: str) -> None:
    async with tercet.connect(endpoint, timeout=TIMEOUT) as db:
        keys = await db.served(Session)
        assert "ann" in keys and len(keys) == 2
        assert "ann" in await db.call(Profiles.online_names)
        async with db.serve(Session(), "ann", ttl=60):
            await db.at("ann").call(Session.ping)
            assert await db.served(Session) == keys


@each_stored("values-data", "values-backup")
def test_data_directory_and_backup_are_opened(stored: Path, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, flags=FLAGS, token="etcd-cluster")
    [member] = cluster.members
    if stored.name.startswith("values-data"):
        extract(stored, member.data_dir)
    else:
        restore(stored, member)
    with cluster, tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
        check_values(db, member, stored)
        trio.run(take_over_the_stored_key, member.endpoint)
        wait_until("the presence table follows", lambda: "ann" not in db.call(Profiles.online_names))


@each_stored("values-export")
def test_export_is_imported(stored: Path, tmp_path: Path) -> None:
    with Cluster(tmp_path, flags=FLAGS) as cluster:
        tercetctl(cluster.members[0], "machine", "import", unpack(stored, tmp_path))
        with tercet.connect_sync(cluster.endpoints, timeout=TIMEOUT) as db:
            check_values(db, cluster.members[0], stored)
            assert db.call(Profiles.online_names) == []  # an export has no served keys
