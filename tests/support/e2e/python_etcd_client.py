"""Exercise the v2 API with python-etcd and kombu's broker on top of it. Arguments: HOST PORT."""

import sys
import threading

import etcd
import kombu


def check(what, condition):
    if not condition:
        raise SystemExit(f"python-etcd: {what}")
    print("ok", what)


def keys(client):
    client.write("/py/a", "1")
    check("read", client.read("/py/a").value == "1")
    check("compare and swap", client.test_and_set("/py/a", "2", "1").value == "2")
    try:
        client.write("/py/a", "3", prevValue="1")
    except etcd.EtcdCompareFailed:
        check("compare failed", True)
    client.write("/py/queue", "x", append=True)
    client.write("/py/queue", "y", append=True)
    found = [one.value for one in client.read("/py/queue", recursive=True, sorted=True).children]
    check("in order", found == ["x", "y"])
    try:
        client.read("/py/none")
    except etcd.EtcdKeyNotFound:
        check("key not found", True)
    short = client.write("/py/short", "x", ttl=1)  # may expire before the watch starts
    gone = client.read("/py/short", wait=True, waitIndex=short.modifiedIndex + 1, timeout=60)
    check("expired", gone.action == "expire")
    check("members", len(client.members) == 3 and client.leader["name"])
    client.delete("/py", recursive=True)


def watching(client, other):
    """Check that a watch that resumes after the last event's index misses no event."""
    begin = other.write("/w/a", "0").modifiedIndex + 1
    received = []

    def watch():
        for event in client.eternal_watch("/w", index=begin, recursive=True):
            received.append(event.value)
            if event.value == "9":
                return

    thread = threading.Thread(target=watch)
    thread.start()
    for number in range(1, 10):
        other.write(f"/w/{number % 3}", str(number))
    thread.join(60)
    check("watch", received == [str(number) for number in range(1, 10)])


def lock(client):
    held = etcd.Lock(client, "mine")
    held.acquire(lock_ttl=60)
    check("lock", held.is_acquired)
    held.release()
    check("released", not held.is_acquired)


def broker(host, port):
    with kombu.Connection(f"etcd://{host}:{port}/") as connection:
        queue = connection.SimpleQueue("jobs")
        queue.put({"job": 1})
        message = queue.get(timeout=30)
        check("kombu", message.payload == {"job": 1})
        message.ack()
        queue.close()


def main():
    host, port = sys.argv[1], int(sys.argv[2])
    client, other = (etcd.Client(host=host, port=port, allow_reconnect=True) for _ in range(2))
    keys(client)
    watching(client, other)
    lock(client)
    broker(host, port)
    print("ok all")


main()
