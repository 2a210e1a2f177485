"""Registry of case groups. A group is a function that gets a runner with a fresh server or cluster."""

from __future__ import annotations

__all__ = ["CALM", "GROUPS", "LONG_TIMEOUT", "Group", "group"]


class Group:
    def __init__(self, fn, nodes, flags, slow, spawns, ids, env):
        self.fn, self.name, self.nodes, self.flags = fn, fn.__name__.strip("_"), nodes, list(flags)
        self.slow, self.spawns, self.ids, self.env = slow, spawns, ids, dict(env)

GROUPS = []
#: A long election timeout keeps the first leader in place when the disk or the host stalls.
CALM = ("--election-timeout=5000",)
#: etcdctl logs in within its 2 s dial timeout, and password hashing is deliberately slow.
LONG_TIMEOUT = {"ETCDCTL_DIAL_TIMEOUT": "30s"}
def group(nodes=1, flags=(), slow=False, spawns=False, ids=True, env=()):
    def deco(fn):
        GROUPS.append(Group(fn, nodes, flags, slow, spawns, ids, env))
        return fn
    return deco
