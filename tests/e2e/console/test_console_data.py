"""The console shows and saves exactly the stored data, and draws no conclusion from a part of it."""

from __future__ import annotations

import json
import os
import re
import socket
import threading
import urllib.request
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from itertools import count, product
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
import trio
from hypothesis import example, given, settings
from hypothesis import strategies as st

import tercet

from tests.support.e2e import shop_machine
from tests.support.e2e.console_page import (
    CONTENT,
    FRESHNESS,
    OUTCOME,
    ROWS,
    TEXT,
    allow_changes,
    call,
    click,
    encoded,
    expect,
    expect_text,
    log_in,
    put,
    put_all,
    replace_text,
    stored,
    visit,
)
from tests.support.e2e.processes import TIMEOUT, Cluster, Member
from tests.support.e2e.shop_commands import order
from tests.support.reports.browser import Browser

pytestmark = pytest.mark.needs("chromium")

FLAGS = ["--enable-ui", "--bcrypt-cost", "4"]
KEY_COUNT = "document.getElementById('key-count')?.innerText"
REVISION = "document.querySelector('.facts dd')?.textContent"
IS_CLOSED = "!document.getElementById('dialog').open"
SHIFT = 8


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    with Cluster(tmp_path_factory.mktemp("data"), 1, flags=FLAGS) as cluster:
        yield cluster.members[0]


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("browser") / "profile", 1366, 768) as browser:
        yield browser


def json_containers(values: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    """Return arrays and objects, with duplicate keys and any whitespace."""
    space = st.sampled_from(["", " ", "\n", "\r\n", "\r", "\t"])
    pair = st.builds('"{}":{}{}'.format, st.sampled_from(["a", "a", "2", "1", "\\u0061"]), space, values)
    arrays = st.lists(values, max_size=3).map(lambda items: f"[{','.join(items)}]")
    return arrays | st.lists(pair, max_size=4).map(lambda pairs: "{" + ",".join(pairs) + "}")


JSON_SCALARS = st.one_of(
    st.integers(-(10**30), 10**30).map(str),
    st.sampled_from(["1.0", "-0", "1e400", "1E+2", "0.10000000000000000001", "null", '"\\/ {,:\\""']),
    st.text(max_size=5).map(json.dumps),
)
PIECES = [b"a", b" ", b"\n", b"\r\n", b"\r", b"\0", b"\xef\xbb\xbf", b"\xff", b"\xed\xa0\x80", b"\xc3", b"\\"]
PIECES += [b"\\x41", b"x4", "é😀".encode(), "\x85".encode(), "\u2028".encode()]
VALUES = st.one_of(
    json_containers(st.recursive(JSON_SCALARS, json_containers, max_leaves=5)).map(str.encode),
    st.lists(st.sampled_from(PIECES), max_size=8).map(b"".join),
    st.text().map(str.encode),
    st.binary(),
)


def test_viewing_and_saving_a_value_preserves_its_bytes(member: Member, page: Browser) -> None:
    visit(page, member, "keys")
    allow_changes(page)
    numbers = count()

    def without_whitespace(text: str) -> list[str]:
        return re.findall(r'"(?:[^"\\]|\\.)*"|\S', text)

    @settings(max_examples=12)
    @given(VALUES)
    @example(b"a\r\nb\r\n")
    @example(b"\na\rb\r\n")
    @example(b"\xef\xbb\xbf{}")
    @example(rb"C:\x86\new\x64")
    @example(rb'{"path": "C:\\xff", "byte": "\\x00"}' + b"\r\n")
    @example(b"\0" + rb"\x00\\x5c")
    @example(b'{"id":17769646164437759508,"id":1.0}')
    def check(value: bytes) -> None:
        key = f"value{next(numbers)}"
        revision = put(member, key, value)
        page.evaluate(f"location.hash = 'keys?prefix={key}&key={key}'")
        expect(page, f"{REVISION} === '{revision}'")
        for name in page.evaluate(
            "[...document.querySelectorAll('#value .ways button')].map(b => b.innerText)"
        ):
            click(page, name)
            shown = page.evaluate(f"{CONTENT} ?? ''")
            if name == "JSON":
                assert without_whitespace(shown) == without_whitespace(value.decode())
            elif name == "text":
                assert shown.encode() == value
            else:
                assert bytes.fromhex("".join(line[10:58] for line in shown.splitlines())) == value
        click(page, "Edit")
        click(page, "Save")
        expect(page, f"{IS_CLOSED} && {REVISION} !== '{revision}'")
        assert stored(member, key) == value

    check()
    assert page.evaluate("problems") == []


@pytest.mark.parametrize(
    ("old", "new", "added"),
    [
        ('{"id":17769646164437759508}', '{"id":17769646164437759999}', '+   "id": 17769646164437759999'),
        ('{"a":1}', '{"a": 1}', '+ {"a": 1}'),
        ("a\n", "a\r\n", "+ a\\x0d"),
    ],
)
def test_history_shows_every_difference(
    member: Member, page: Browser, old: str, new: str, added: str
) -> None:
    put(member, "history", old)
    put(member, "history", new)
    visit(page, member, "keys?key=history")
    expect(page, f"document.querySelector('.past li .came')?.textContent === {json.dumps(added + chr(10))}")


def test_conflict_keeps_the_typed_text_and_the_line_endings(member: Member, page: Browser) -> None:
    put(member, "shared", "old\r\n")
    visit(page, member, "keys?key=shared")
    allow_changes(page)
    click(page, "Edit")
    replace_text(page, "mine\n")
    put(member, "shared", "theirs")
    click(page, "Save")
    expect_text(page, "Saving the key failed: the key has been modified", OUTCOME)
    assert "theirs" in page.evaluate(OUTCOME)
    assert page.evaluate("document.querySelector('dialog[open] textarea').value") == "mine\n"
    assert stored(member, "shared") == b"theirs"
    click(page, "Save")
    expect(page, IS_CLOSED)
    assert stored(member, "shared") == b"mine\r\n"


def test_new_key_does_not_replace_an_existing_one(member: Member, page: Browser) -> None:
    put(member, "new/taken", "")
    visit(page, member, "keys?prefix=new/")
    allow_changes(page)
    click(page, "New key")
    page.type("taken")
    page.press("Enter")
    expect_text(page, "Creating the key failed: the key already exists", OUTCOME)
    page.type("\\xff")
    page.press("Enter")
    expect(page, "location.hash === '#keys?prefix=new/&key=new/taken%FF'")
    assert stored(member, b"new/taken\xff") == b""


@pytest.mark.parametrize(
    ("typed", "is_toggled", "value"),
    [
        (r"\x00\xff", False, b"\0\xff"),
        (r"é\x00\x41\n\x5cx00", False, "é".encode() + b"\0A" + rb"\n\x00"),
        (r'{"path": "C:\\x64\\new"}', False, rb'{"path": "C:\\x64\\new"}'),
        (r"C:\x86", True, rb"C:\x86"),
        (r"\x41", True, b"A"),
    ],
)
def test_typed_value_has_bytes_or_backslashes_as_the_dialog_shows(
    member: Member, page: Browser, typed: str, is_toggled: bool, value: bytes
) -> None:
    def enter_and_check(label: str) -> None:
        replace_text(page, typed)
        if is_toggled:
            page.evaluate("document.querySelector('dialog [type=checkbox]').click()")
        shown = page.evaluate("document.getElementById('dialog').innerText")
        click(page, label)
        expect(page, IS_CLOSED)
        assert stored(member, "typed") == value
        assert f"The value has {len(value)} byte" in shown

    put(member, "typed", "text")
    visit(page, member, "keys?prefix=typed&key=typed")
    allow_changes(page)
    click(page, "Edit")
    enter_and_check("Save")
    call(member, "kv/deleterange", key=encoded("typed"))
    click(page, "New key")
    enter_and_check("Create")


def test_deleted_key_shows_its_history_until_a_compaction(member: Member, page: Browser) -> None:
    def delete() -> str:
        return str(call(member, "kv/deleterange", key=encoded(key))["header"]["revision"])

    def expect_history(*revisions: str) -> None:
        titles = "[...document.querySelectorAll('.past h4')].map(title => title.firstChild.data.slice(9))"
        expect(page, f"{titles}.join() === '{','.join(revisions)}'")

    key = b"gone/<b>+&\xff" + b"x" * 70_000  # too long for the URL of a request
    first = put(member, key, "one")
    second = put(member, key, "<i>two</i>")
    deletion = delete()
    visit(page, member, f"keys?key={quote(key)}")
    expect_history(deletion, second, first)
    expect_text(page, f"This key was deleted at revision {deletion}.")
    assert page.evaluate(CONTENT) == "<i>two</i>"

    third = put(member, key, "three")
    expect_history(third, deletion, second, first)
    last_deletion = delete()
    expect_history(last_deletion, third, deletion, second, first)
    assert page.evaluate(CONTENT) == "three"
    call(member, "kv/compaction", revision=third)
    visit(page, member, f"keys?key={quote(key)}")
    expect_history(last_deletion, third)
    call(member, "kv/compaction", revision=last_deletion)
    expect_text(page, "Key not found")
    assert page.evaluate("problems") == []


def test_typed_text_survives_a_new_login(tmp_path: Path, page: Browser) -> None:
    with Cluster(tmp_path, 1, flags=FLAGS) as cluster:
        (member,) = cluster.members
        put(member, "key", "old")
        call(member, "auth/user/add", name="root", password="secret")
        call(member, "auth/user/grant", user="root", role="root")
        call(member, "auth/enable")
        visit(page, member, "keys?key=key")
        log_in(page, "root", "secret")
        allow_changes(page)
        click(page, "Edit")
        replace_text(page, "typed")
        page.evaluate("import('/ui/scripts/session.js').then(module => { module.session.token = 'old.1'; })")
        log_in(page, "root", "secret")
        click(page, "Save")
        expect(page, f"{CONTENT} === 'typed'")


def test_election_leader_is_found_among_more_leases_than_are_shown(member: Member, page: Browser) -> None:
    largest = 2**63 - 1
    for lease in (*range(1, 301), largest):
        call(member, "lease/grant", ID=str(lease), TTL=3600)
    put(member, f"election/{largest:x}", "first", lease=largest)
    put(member, "election/1", "second", lease=1)
    put(member, f"lock/{largest:x}", "", lease=largest)
    visit(page, member, "leases")
    expect_text(page, "Leader: first")
    assert page.evaluate("document.querySelector('[data-contest=election] .queue').innerText") == "second"
    for text in ("Held by lease 7fffffffffffffff", "Leases 301", "The first 25 of 301"):
        assert text in page.evaluate(TEXT)


def card(name: str) -> str:
    """Return an expression for the text of a recipe's card."""
    return f"(document.querySelector('[data-contest={name}]')?.textContent ?? '')"


def listed(page: Browser, name: str, list_class: str) -> Any:
    items = f"document.querySelectorAll('[data-contest={name}] .{list_class} li')"
    return page.evaluate(f"[...{items}].map(item => item.textContent)")


def test_semaphore_shows_its_holders_and_waiters(member: Member, page: Browser) -> None:
    put(member, "gpus/config", "not a contender")
    with tercet.connect_sync(member.endpoint) as db, ThreadPoolExecutor() as pool, ExitStack() as stack:

        def wait_for_slot() -> None:
            with db.semaphore("gpus", 22, ttl=600):
                pass

        # There are more holders than the first read of a queue returns.
        slots = [stack.enter_context(db.semaphore("gpus", 22, ttl=600)) for _ in range(22)]
        visit(page, member, "leases")
        expect_text(page, "22 of 22 slots held", card("gpus"))
        expect_text(page, "No waiters", card("gpus"))
        assert listed(page, "gpus", "holders") == [
            f"{socket.gethostname()}:{os.getpid()} (lease {slot.lease.id:x})" for slot in slots[:20]
        ]
        pool.submit(wait_for_slot)
        expect(page, "document.querySelectorAll('[data-contest=gpus] .queue li').length === 1")
        expect_text(page, "22 of 22 slots held", card("gpus"))


def test_barrier_shows_the_parties_that_wait_and_those_inside(member: Member, page: Browser) -> None:
    may_leave = threading.Event()
    with tercet.connect_sync(member.endpoint) as db, ThreadPoolExecutor() as pool:

        def take_part() -> None:
            with db.barrier("phase", 2, ttl=600):
                may_leave.wait()

        try:
            pool.submit(take_part)
            try:
                visit(page, member, "leases")
                expect_text(page, "1 of 2 parties have arrived", card("phase"))
            finally:
                pool.submit(take_part)
            expect_text(page, "2 inside the barrier", card("phase"))
            assert listed(page, "phase", "queue") == []
        finally:
            may_leave.set()


def test_other_keys_under_the_prefix_of_a_lock_are_no_contenders(member: Member, page: Browser) -> None:
    put(member, "jobs/config", "not a candidate")
    with (
        tercet.connect_sync(member.endpoint) as db,
        db.lock("jobs", ttl=600) as held,
        db.lock("jobs/a", ttl=600),
    ):
        visit(page, member, "leases")
        expect_text(
            page, f"Held by {socket.gethostname()}:{os.getpid()} (lease {held.lease.id:x})", card("jobs")
        )
        expect_text(page, "the older key jobs/config", card("jobs"))
        assert listed(page, "jobs", "queue") == []


def spread_panel(name: str) -> str:
    return f"document.querySelector('[data-spread=\"tercet/spread/{name}/\"]')"


def expect_owners(page: Browser, name: str, keys_by_owner: dict[str, list[str]]) -> None:
    """Wait until the panel of a spread block has exactly these rows."""
    texts = "[...row.querySelectorAll('b, td:nth-child(2), .badge')].map(part => part.textContent).join()"
    rows = f"[...{spread_panel(name)}?.querySelectorAll('tbody tr') ?? []].map(row => {texts}).join(';')"
    expected = ";".join(
        ",".join([owner, "1 key" if len(keys) == 1 else f"{len(keys)} keys", *keys])
        for owner, keys in keys_by_owner.items()
    )
    expect(page, f"{rows} === {json.dumps(expected)}")


async def test_spread_shows_the_owner_of_each_key_below_the_locks(member: Member, page: Browser) -> None:
    async def idle(key: str, held: object) -> None:
        await trio.sleep_forever()

    keys = [f"é/{number:03}" for number in range(1000)]
    nodes = list("abcde")
    async with tercet.connect(member.endpoint) as db, db.lock("zone", ttl=600), AsyncExitStack() as stack:
        for node in nodes:
            block = db.spread("a/b", keys, idle, node=node, ttl=600)
            work = await stack.enter_async_context(block)
        async for placement in work.changes():
            if Counter(placement.owners.values()) == dict.fromkeys(nodes, 200):
                break
        shares = {node: [key for key in keys if placement.owners[key] == node] for node in nodes}
        await trio.to_thread.run_sync(visit, page, member, "leases")
        await trio.to_thread.run_sync(expect_owners, page, "a%2Fb", shares)
        assert "Held by" in page.evaluate(card("zone"))
        assert page.evaluate("document.querySelectorAll('[data-contest^=tercet]').length") == 0
        assert page.evaluate(f"{spread_panel('a%2Fb')}.offsetHeight < innerHeight")
        assert page.evaluate("problems") == []


async def test_spread_shows_failures_slow_cleanups_and_moves(member: Member, page: Browser) -> None:
    may_end = trio.Event()

    async def task(node: str, key: str, held: object) -> None:
        if key == "broken":
            raise tercet.Rejected("always")
        try:
            await trio.sleep_forever()
        finally:
            if key == "slow":
                with trio.CancelScope(shield=True):
                    await may_end.wait()

    async def leave_with_all_keys(task_status: trio.TaskStatus[None]) -> None:
        async with db.spread("faults", ["slow", "quick"], task, "a", node="a", ttl=600) as work:
            async for placement in work.changes():
                if len(placement.owners) == 2 and placement.nodes == ["a"]:
                    task_status.started()
                elif "broken" in placement.failing:
                    break

    async with tercet.connect(member.endpoint) as db, trio.open_nursery() as nursery:
        try:
            await nursery.start(leave_with_all_keys)
            async with db.spread("faults", ["quick", "broken"], task, "b", node="b", ttl=600):
                await trio.to_thread.run_sync(visit, page, member, "leases")
                for text in (
                    "Slow to stop: left — slow",
                    "Moved from a: left — quick",
                    "Failing here: Rejected",
                ):
                    await trio.to_thread.run_sync(expect_text, page, text)
        finally:
            may_end.set()


def test_spread_shows_keys_without_an_owner_unless_rows_are_unread(tmp_path: Path, page: Browser) -> None:
    with Cluster(tmp_path, 1, flags=FLAGS) as cluster:
        (member,) = cluster.members
        # Real nodes would claim the keys before the page shows them.
        prefix = "tercet/spread/jobs/"
        for lease, node in enumerate("ab", start=1):
            call(member, "lease/grant", ID=str(lease), TTL=3600)
            put(member, f"{prefix}nodes/{lease}", json.dumps({"node": node, "keys": ["x", "y"]}), lease)
        put(member, f"{prefix}owners/x", "b", lease=2)
        visit(page, member, "leases")
        expect_owners(page, "jobs", {"No owner": ["y"], "a": [], "b": ["x"]})
        put(member, f"{prefix}nodes/2", "damaged", lease=2)
        expect_owners(page, "jobs", {"No owner": ["y"], "a": [], "b (leaving)": ["x"]})
        put_all(member, [f"{prefix}nodes/z{number}".encode() for number in range(63)])
        expect_text(page, "The owners are unknown: the block has more than 64 nodes")
        call(member, "lease/revoke", ID="2")
        expect_owners(page, "jobs", {"No owner": ["x", "y"], "a": []})


def test_service_shares_include_the_entries_that_are_not_shown(member: Member, page: Browser) -> None:
    put(member, "services/web/10.0.0.1:1", "255")
    put_all(member, [b"services/web/10.0.0.2:%d" % port for port in range(1, 2296)])
    visit(page, member, "services")
    expect_text(page, "2,296 instances")
    assert "Weight 255, 10%" in page.evaluate(TEXT)


def test_keys_and_prefixes_have_urls_and_counts(member: Member, page: Browser) -> None:
    odd_key = b"tree/odd/a b&key=%41#?+\xff\\x41"
    put(member, odd_key, "odd")
    put_all(member, [b"tree/large/%04d" % number for number in range(700)] + [b"tree/a", b"tree/z"])
    visit(page, member, "keys?prefix=tree/")
    expect(page, f"{KEY_COUNT} === '703 keys'")
    counts = page.evaluate(f"{ROWS}.map(row => [row.title, row.querySelector('a')?.innerText ?? ''])")
    assert counts == [["tree/a", ""], ["tree/large/", "700"], ["tree/odd/", "1"], ["tree/z", ""]]

    page.evaluate(f"{ROWS}[2].click()")
    expect(page, f"{ROWS}.length === 5")
    page.evaluate(f"{ROWS}[3].click()")
    expect(page, f"{CONTENT} === 'odd'")
    for fragment in (page.evaluate("location.hash.slice(1)"), f"keys?key={quote(odd_key)}"):
        visit(page, member, fragment)
        expect(page, f"{CONTENT} === 'odd'")

    visit(page, member, "keys?key=tree/large/06")
    expect_text(page, "It is the prefix of 100 keys.")
    visit(page, member, "keys?prefix=tree/large/")
    expect(page, f"{KEY_COUNT} === '700 keys'")
    expect(
        page,
        f"(document.getElementById('tree').scrollTop = 1e6) && {ROWS}.at(-1).title === 'tree/large/0699'",
    )
    assert page.evaluate("problems") == []


def test_key_is_found_edited_and_deleted_by_keyboard(member: Member, page: Browser) -> None:
    def tab_to(element_id: str, modifiers: int = 0) -> None:
        for _ in range(40):
            page.press("Tab", modifiers)
            if page.evaluate("document.activeElement.id") == element_id:
                return
        pytest.fail(f"Tab does not reach {element_id}")

    put(member, "board/dir/key", "old")
    visit(page, member, "keys")
    tab_to("skip")
    page.press("Enter")
    assert page.evaluate("[document.activeElement.id, location.hash]") == ["view", "#keys"]
    page.press("/")
    page.type("board/")
    page.press("Enter")
    expect(page, f"{KEY_COUNT} === '1 key'")
    tab_to("tree")
    page.press("Enter", SHIFT)
    expect(page, f"{ROWS}[0].title === 'board/dir/key'")
    page.press("Enter")
    expect(page, f"{CONTENT} === 'old'")
    tab_to("writes", SHIFT)
    page.press(" ")
    tab_to("edit")
    page.press("Enter")
    replace_text(page, "new")
    for key in ("Tab", "Tab", "Enter"):
        page.press(key)
    expect(page, f"{CONTENT} === 'new'")
    assert page.evaluate("document.activeElement.id") == "edit"
    tab_to("delete")
    page.press("Enter")
    page.type("board/dir/key")
    page.press("Enter")
    expect_text(page, "This key was deleted")
    assert page.evaluate("document.activeElement.id") == "value"


KEYS = [
    b"".join(parts)
    for parts in product([b"app/", b"b", b"\xff/"], [b"", b"config/", b"d/"], [b"", b"x", b"y"])
]
BOUNDS = st.sampled_from(sorted({*KEYS, b"a", b"app/config0", b"app0", b"c"}))
GRANTS = st.lists(
    st.tuples(
        st.sampled_from(["READ", "READWRITE", "WRITE"]), BOUNDS, BOUNDS | st.sampled_from([b"", b"\0"])
    ).filter(lambda grant: grant[2] in (b"", b"\0") or grant[1] < grant[2]),
    max_size=4,
)


def test_user_browses_exactly_the_granted_ranges(tmp_path: Path, page: Browser) -> None:
    with Cluster(tmp_path, 1, flags=FLAGS) as cluster:
        (member,) = cluster.members
        put_all(member, KEYS)
        call(member, "auth/user/add", name="root", password="secret")
        call(member, "auth/user/grant", user="root", role="root")
        call(member, "auth/enable")
        token = call(member, "auth/authenticate", name="root", password="secret")["token"]
        numbers = count()

        def as_root(method: str, **fields: Any) -> None:
            address = f"http://{member.endpoint}/v3/{method}"
            request = urllib.request.Request(address, json.dumps(fields).encode(), {"Authorization": token})
            urllib.request.urlopen(request, timeout=TIMEOUT).close()

        def title(key: bytes) -> str:
            return key.decode(errors="backslashreplace")

        def rows(kind: str) -> list[list[str]]:
            selected = f"[...document.querySelectorAll('.row-{kind}')]"
            return list(
                page.evaluate(f"{selected}.map(row => [row.title, row.querySelector('a')?.innerText])")
            )

        @settings(max_examples=6)
        @given(GRANTS)
        @example([("READ", b"app/config/", b"app/config0")])
        @example([("READ", b"app/d/x", b""), ("READ", b"app/config/", b"app/d/"), ("READ", b"bd/y", b"\0")])
        def check(grants: list[tuple[str, bytes, bytes]]) -> None:
            user = f"user{next(numbers)}"
            as_root("auth/user/add", name=user, password="secret")
            readable: set[bytes] = set()
            for index, (kind, start, end) in enumerate(grants):
                role = f"{user}-{index}"
                permission = {"permType": kind, "key": encoded(start), "range_end": encoded(end)}
                as_root("auth/role/add", name=role)
                as_root("auth/role/grant", name=role, perm=permission)
                as_root("auth/user/grant", user=user, role=role)
                if kind != "WRITE":
                    readable |= {
                        key for key in KEYS if key == start or (key > start and (end == b"\0" or key < end))
                    }
            page.evaluate("document.querySelector('[title=\"Log out\"]')?.click()")
            log_in(page, user, "secret")
            expect(page, f"{KEY_COUNT}?.startsWith('{len(readable)} key')")
            expand = "document.querySelectorAll('[aria-expanded=false]')[0]?.click()"
            expect(page, f"({expand}, document.querySelectorAll('.row-key').length === {len(readable)})")
            assert [name for name, _ in rows("key")] == [title(key) for key in sorted(readable)]
            prefixes = Counter(
                title(key[: slash.end()]) for key in readable for slash in re.finditer(b"/", key)
            )
            assert {name: int(number) for name, number in rows("folder")} == prefixes
            if readable:  # the last range is live too
                as_root("kv/deleterange", key=encoded(max(readable)))
                expect(
                    page, f"{KEY_COUNT}.startsWith('{len(readable) - 1} key') && {FRESHNESS} === 'current'"
                )
                as_root("kv/put", key=encoded(max(readable)))

        visit(page, member, "keys")
        check()
        assert page.evaluate("problems") == []


def test_machine_view_shows_pages_escapes_markup_and_requires_permission(
    tmp_path: Path, page: Browser
) -> None:
    payload = "<img src=x onerror=\"document.title='taken'\">"

    def rows(part: str) -> str:
        return f"document.querySelectorAll('[data-part=\"{part}\"] tbody tr').length"

    def click_in(part: str, label: str) -> None:
        buttons = f"[...document.querySelectorAll('[data-part=\"{part}\"] button')]"
        page.evaluate(f"{buttons}.find(one => one.textContent === '{label}').click()")

    with Cluster(tmp_path, flags=["--enable-ui", "--bcrypt-cost", "4", *shop_machine.FLAGS]) as cluster:
        (member,) = cluster.members
        order(member, payload, "x" * 100_000, 1, 1e300)
        for number in range(11):
            order(member, f"user{number}", "tea", 1, 3600 + number)
        visit(page, member, "machines")
        page.wait(f"{rows('Pending timers')} === 10 && {rows('Recent events')} === 10")
        assert "12 pending timers" in page.evaluate(TEXT)
        click_in("Fields", "12 items")
        page.wait(f"{TEXT}.includes('xxx...(cut)')")
        for part in ("Pending timers", "Recent events"):
            click_in(part, "Next")
            page.wait(f"{rows(part)} === 2")
        assert f"expire/{payload}" in page.evaluate(TEXT)
        assert page.evaluate("document.title") == "Tercet"
        for width in (390, 900, 1366):
            page.emulate(width, 768)
            assert page.evaluate("document.documentElement.scrollWidth") <= width
        click_in("Recent events", "Previous")
        page.wait(f"{rows('Recent events')} === 10")
        assert page.evaluate("problems") == []

        for path, body in (
            ("user/add", {"name": "root", "password": "r"}), ("user/grant", {"user": "root", "role": "root"}),
            ("user/add", {"name": "alice", "password": "a"}), ("enable", {}),
        ):  # fmt: skip
            assert member.http(f"/v3/auth/{path}", body) is not None, path
        page.wait("document.querySelector('form.login') !== null")
        page.type("alice")
        page.evaluate("document.querySelector('[type=password]').focus()")
        page.type("a")
        page.press("Enter")
        page.wait(f"{TEXT}.includes('requires read permission on the prefix machine/shop/')")
        assert "user0" not in page.evaluate(TEXT)
