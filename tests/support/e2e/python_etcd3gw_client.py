"""Exercise a cluster with OpenStack's etcd3gw, which uses the JSON gateway.

Runs in the virtual environment that has it. Arguments: HOST PORT.
"""

import base64
import queue
import sys

import etcd3gw
from etcd3gw.watch import Watcher

EVENT_SECONDS = 30


def check(what, condition):
    if not condition:
        raise SystemExit(f"etcd3gw: {what}")
    print("ok", what)


def encoded(text):
    return base64.b64encode(text.encode()).decode()


def put_request(key, value):
    return {"request_put": {"key": encoded(key), "value": encoded(value)}}


def cluster(client):
    check("status", "leader" in client.status())
    check("members", all(member["clientURLs"] for member in client.members()))


def key_values(client):
    check("create", client.create("gw/a", "1") and not client.create("gw/a", "2"))
    client.put("gw/b", "2")
    [(value, metadata)] = client.get("gw/a", metadata=True)
    check("get", value == b"1" and metadata["version"] == "1")
    rows = client.get_prefix("gw/", sort_order="descend")
    check("prefix", [value for value, _ in rows] == [b"2", b"1"])
    check("replace", client.replace("gw/a", "1", "3") and not client.replace("gw/a", "1", "4"))
    is_three = {"key": encoded("gw/a"), "target": "VALUE", "result": "EQUAL", "value": encoded("3")}
    response = client.transaction({"compare": [is_three], "success": [put_request("gw/a", "4")]})
    check("transaction", response["succeeded"] and client.get("gw/a") == [b"4"])
    check("delete", client.delete("gw/a") and not client.delete("gw/a"))
    check("delete of a prefix", client.delete_prefix("gw/") and not client.get_prefix("gw/"))


def leases(client):
    lease = client.lease(ttl=600)
    client.put("gl/a", "1", lease=lease)
    check("lease", 0 < lease.ttl() <= 600 and lease.keys() == [b"gl/a"])
    check("renewal", lease.refresh() == 600)
    lease.revoke()
    check("revocation", client.get("gl/a") == [])


def watches(client):
    events = queue.Queue()

    def take(count):
        return [events.get(timeout=EVENT_SECONDS) for _ in range(count)]

    # A watch from the history gets the 700 keys in few responses, and their deletion in one.
    keys = [f"gx/{number:03}" for number in range(700)]
    first_revision = int(client.status()["header"]["revision"]) + 1
    for start in range(0, len(keys), 100):
        client.transaction({"success": [put_request(key, "x" * 100) for key in keys[start : start + 100]]})
    watcher = Watcher(client, "gx/", events.put, range_end="gx0", start_revision=first_revision, prev_kv=True)
    try:
        check("watch of a long history", [event["kv"]["key"].decode() for event in take(700)] == keys)
        client.delete_prefix("gx/")
        check("watch of a large deletion", {event["type"] for event in take(700)} == {"DELETE"})
        for size in (100_000, 1_000_000, 1):
            client.put(f"gx/{size}", "x" * size)
            check(f"watch of a value of {size} bytes", take(1)[0]["kv"]["value"] == b"x" * size)
    finally:
        watcher.stop()


def locks(client):
    holder = client.lock("gk", ttl=600)
    rival = client.lock("gk", ttl=600)
    check("lock", holder.acquire() and holder.is_acquired() and holder.refresh() == 600)
    check("a held lock is not free", not rival.acquire())
    check("a released lock is free", holder.release() and rival.acquire())


def main():
    client = etcd3gw.client(host=sys.argv[1], port=int(sys.argv[2]), timeout=EVENT_SECONDS)
    for exercise in (cluster, key_values, leases, watches, locks):
        exercise(client)


main()
