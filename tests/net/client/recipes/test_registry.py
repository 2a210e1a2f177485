"""How an instance keeps its entry in a registry, and what it reports."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

import pytest
import trio

import tercet
from tercet.core.rpc_errors import (
    LEASE_EXISTS,
    PERMISSION_DENIED,
)
from tercet.net.client.keys.local_copy import DictCopy
from tercet.net.client.recipes.registry import PAUSE_SECONDS, Registration, instance_value

from tests.support.net.client.recipes import (
    LONG_TTL,
    RecipeEnv,
    recipe_test,
    settle,
)


def kinds(reports: list[str]) -> list[str]:
    return [report.partition(":")[0] for report in reports]


@pytest.mark.parametrize(("weight", "tags"), [(1, ["a"]), (2, []), (255, ["a", "b"])])
def test_weight_and_tags_are_published_unless_both_are_the_default(weight: int, tags: list[str]) -> None:
    assert json.loads(instance_value(weight, tags)) == {"weight": weight, "tags": tags}
    assert instance_value(1, ()) == ""


@pytest.mark.parametrize(
    ("weight", "tags"), [(0, []), (256, []), (1.5, []), (True, []), (1, "a"), (1, [""]), (1, [1])]
)
def test_invalid_weight_or_tags(weight: Any, tags: Any) -> None:
    with pytest.raises(ValueError):
        instance_value(weight, tags)


@recipe_test
async def test_body_starts_with_its_entry_although_a_response_is_lost(env: RecipeEnv) -> None:
    web = env.db.registry("web")
    env.client.loses_responses = True
    async with web.register("a", "blue"), web.register("b", weight=2):
        assert (
            await web.instances() == await anext(web.changes()) == {"a": "blue", "b": instance_value(2, ())}
        )
    assert await web.instances() == {}
    assert not any(request.serializable for request in env.client.requests["Range"])


@pytest.mark.parametrize("has_check", [False, True])
@pytest.mark.parametrize("error", [PERMISSION_DENIED, tercet.Unavailable("no leader")])
@recipe_test
async def test_first_write_is_retried_only_with_a_check(
    env: RecipeEnv, has_check: bool, error: Exception
) -> None:
    env.client.errors["Txn"] = [error]
    check = trio.lowlevel.checkpoint if has_check else None
    instance = await env.enter(env.db.registry("web").register("a", check=check))
    is_retried = has_check and error is not PERMISSION_DENIED
    assert instance.state == ("inside" if is_retried else type(error))


@recipe_test
async def test_cancelled_caller_does_not_start_the_body(env: RecipeEnv) -> None:
    with trio.move_on_after(0):
        async with env.db.registry("web").register("a", check=settle):
            pytest.fail("the body has started")


@recipe_test
async def test_each_outage_reports_its_first_error_and_its_first_mismatch(env: RecipeEnv) -> None:
    reports: list[str] = []
    await env.enter(env.db.registry("web").register("a", ttl=LONG_TTL, report=reports.append))
    for _ in range(2):
        reports.clear()
        env.client.errors["LeaseGrant"] = [
            tercet.Rejected("1"),
            tercet.Rejected("2"),
            tercet.ClusterMismatch("3"),
            tercet.ClusterMismatch("4"),
        ]
        await env.other.delete("web/a")
        await trio.sleep(PAUSE_SECONDS + 0.02)
        assert len(env.client.errors["LeaseGrant"]) == 3
        await trio.sleep(4)
        assert reports == ["retrying: 1", "retrying: 3", "registered"]


@recipe_test
async def test_outage_is_reported_again_after_a_failed_check(env: RecipeEnv) -> None:
    reports: list[str] = []
    results = [True, False, True]

    async def check() -> bool:
        return results.pop(0)

    env.client.errors["LeaseGrant"] = [tercet.Unavailable("no leader")] * 10
    async with env.db.registry("web").register("a", check=check, fall=1, report=reports.append):
        await trio.sleep(2.5)
    assert kinds(reports) == ["retrying", "deregistering", "retrying"]


@pytest.mark.parametrize("failures", [0, 2, 100])
@recipe_test
async def test_removal_is_retried_for_one_ttl(env: RecipeEnv, failures: int) -> None:
    reports: list[str] = []
    registration = Registration(env.client, b"web/a", b"", 2, None, reports.append)
    assert not await registration.wait_removed()
    async with registration.hold():
        env.client.errors["LeaseRevoke"] = [tercet.Unavailable("no leader")] * failures
        reports.clear()
    env.client.calls.clear()
    assert await registration.wait_removed()
    if failures == 100:
        assert len(reports) == 1 and len(env.client.calls) < 10
    else:
        assert (reports, len(env.client.calls)) == ([], max(1, failures))
        assert await env.other.get("web/a") is None


@recipe_test
async def test_other_keys_below_the_name_are_no_instances(env: RecipeEnv) -> None:
    api = env.db.registry("api")
    await env.db.put("api/timeout", "30")
    for name in ("token", "user:42", "https://a.example/", "v2/10.0.0.1:80"):
        await env.db.put(f"api/{name}", "cached", ttl=LONG_TTL)
    async with (
        env.db.registry("api/v2").register("b"),
        env.db.registry("api/v2").register("http://b/"),
        api.register("a"),
        api.register("http://a/path"),
        env.db.lock("api"),
    ):
        expected = {"a": "", "http://a/path": ""}
        assert await api.instances() == await anext(api.changes()) == expected


@recipe_test
async def test_any_client_may_write_an_instance_that_is_named_after_its_address(env: RecipeEnv) -> None:
    addresses = {"10.0.0.1:80", "[fd00::1]:80", "a.example:80"}
    for service, expected in (("api", addresses), ("services/api", {*addresses, "host:80"})):
        await env.db.put(f"{service}/10.0.0.2:80", "")
        for name in (*addresses, "host:80", "token"):
            await env.db.put(f"{service}/{name}", "", ttl=LONG_TTL)
        assert set(await env.db.registry(service).instances()) == expected


@recipe_test
async def test_other_key_with_the_lease_of_an_instance_is_no_instance(env: RecipeEnv) -> None:
    async with env.db.registry("api").register("a"):
        entry = await env.db.entry("api/a")
        assert entry is not None
        await env.client.put(b"api/token", b"", lease=entry.lease)
        assert await env.db.registry("api").instances() == {"a": ""}


@recipe_test
async def test_instance_is_listed_on_both_sides_of_a_proxy_with_a_namespace(env: RecipeEnv) -> None:
    async with env.db.registry("api").register("a"):
        entry = await env.db.entry("api/a")
        assert entry is not None
        await env.client.put(b"namespace/api/a", b"", lease=entry.lease)  # as that proxy would store it
        assert await env.db.registry("namespace/api").instances() == {"a": ""}


def test_copy_drops_a_key_that_is_no_longer_included() -> None:
    def put(key: bytes, lease: int) -> Any:
        return SimpleNamespace(kind="put", kv=SimpleNamespace(key=key, value=b"", lease=lease))

    copy = DictCopy(bytes, includes=lambda row: row.lease != 0)
    copy.apply([put(b"a", 1), put(b"b", 1), put(b"c", 0)])
    copy.commit()
    copy.apply([put(b"a", 0)])
    copy.commit()
    assert copy.state() == {b"b": b""}


@recipe_test
async def test_instance_that_would_belong_to_a_nested_service_is_rejected(env: RecipeEnv) -> None:
    with pytest.raises(ValueError, match="'v2/a'"):
        env.db.registry("api").register("v2/a")


@pytest.mark.parametrize("is_retry", [False, True])
@recipe_test
async def test_registration_draws_another_lease_id_if_its_first_exists(
    env: RecipeEnv, is_retry: bool
) -> None:
    unknown = tercet.OutcomeUnknown("a retry was rejected")
    unknown.__cause__ = LEASE_EXISTS.fresh()
    env.client.errors["LeaseGrant"] = [unknown if is_retry else LEASE_EXISTS.fresh()]
    async with env.db.registry("api").register("a"):
        assert await env.db.registry("api").instances() == {"a": ""}
    first, second = env.client.requests["LeaseGrant"]
    assert first.ID != second.ID
