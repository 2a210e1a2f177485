"""Golden cases for etcdctl's v2 commands: keys, watches, users and roles."""

from __future__ import annotations

import time
from functools import partial

from cases import lead, open_to_members
from groups import group

__all__: list[str] = []

V2 = ("--enable-v2=true",)


@group(flags=V2)
def m2_watch(r):
    c = partial(r.ctl, api=2)
    r.do2("set /w/a 0")
    c("forever", "watch -f -r /w", pokes=[("v2", ["set", "/w/c", "1"]), ("v2", ["mkdir", "/w/d"]), ("v2", ["rm", "/w/c"])])
    c("after-index", "watch --after-index 4 -r /w")
    c("extended", "-o extended watch --after-index 4 /w/c")
    c("json", "-o json watch --after-index 4 /w/c")
    c("no-args", "watch")
    c("exec-no-args", "exec-watch")
    c("exec", ["exec-watch", "--recursive", "/w", "--", "sh", "-c", "echo $ETCD_WATCH_ACTION $ETCD_WATCH_KEY $ETCD_WATCH_VALUE"],
      pokes=[("v2", ["set", "/w/e", "1"])])
    r.do2("set /w/y 1 --ttl 1")
    c("expired", "-o json watch --after-index 9 /w/y")  # the key may already have expired


KEYS = (
    "mkdir /d", "mkdir /d", "mkdir --ttl 5000 /d2", "setdir /d3", "setdir /d3", "updatedir --ttl 6000 /d3", "updatedir /no",
    "set /d/a 1", "set /d/a 2 --swap-with-value 1", "set --swap-with-value 1 /d/a 3", "set --swap-with-index 1 /d/a 3",
    "mk /d/a 4", "mk /d/b 4", "mk --in-order /q 1", "mk --in-order /d/a 1", "update /d/a 5", "update /no 5",
    "get /d/a", "get /d", "get /no", "get --quorum --sort /d/a", "get /d/../d//a", "get ''", "get", "set", "set k", "mk", "rm",
    "set k -- -v", "set -- k -v", "set k -v", "set 'a b/ä?x#%' '1 2&'", "ls 'a b'", "ls --sort", "ls -r -p --sort /",
    "ls /d/a", "ls /no", "-o extended ls /", "-o extended get /d/a", "-o extended mkdir /d4", "-o json ls --sort /d",
    "-o json rm /k", "-o yaml get /d/a", "rm /d", "rmdir /d", "rm --with-value 1 /d/a", "rm --with-index 1 /d/a",
    "rm --with-value 5 /d/a", "rm /d/b", "rmdir /d", "rm -r /q", "rm --dir /d4", "-o extended rm -r /d3",
    "member remove n1", "member remove", "member add", "member update", "member list x", "member list", "cluster-health",
    "user", "user list x", "user grant x", "role grant x --read", "role grant x --path /a", "role grant x --path a --read",
    "--cert-file /none get k", "--ca-file /none get k", "--endpoints 127.0.0.1:2379 ls", "--endpoints localhost:2379 ls",
    "--endpoints http://127.0.0.1:1 get k", "--endpoints http://127.0.0.1:1 --no-sync get k",
    "--endpoints http://127.0.0.1:1 mkdir k", "--endpoints http://127.0.0.1:1 cluster-health", "put k v", "user frob",
    "--nosuch get k", "get --nosuch k", "set --ttl x k v", "set --ttl", "--timeout x ls", "--version", "--help",
)
DEBUG_COMMANDS = (
    "mkdir --ttl 5000 /e", "set k 'b c\"ä&'", "ls --sort /", "rm --dir /e", "mk --in-order /q v", "update k w", "user add x:y",
    "role add r", "role grant r --path /foo --read", "user grant x --roles r", "role get r", "user list", "member list",
)
COMMANDS = (
    "cluster-health", "mk", "mkdir", "rm", "rmdir", "get", "ls", "set", "setdir", "update", "updatedir", "watch",
    "exec-watch", "member", "member add", "member list", "member remove", "member update", "user", "user add", "user get",
    "user list", "user remove", "user grant", "user revoke", "user passwd", "role", "role add", "role get", "role list",
    "role remove", "role grant", "role revoke", "auth", "auth enable", "auth disable", "backup",
)


@group(flags=V2)
def m2_keys(r):
    """Run every key command, with valid and invalid arguments."""
    for number, line in enumerate(KEYS):
        r.ctl(f"{number:02} {line}", line, api=2)
    for line in DEBUG_COMMANDS:
        r.ctl(f"debug {line}", f"--no-sync --debug {line}", api=2)


@group(nodes=0)
def m2_help(r):
    """Record every help text."""
    for name in COMMANDS:
        r.ctl("help " + name, name + " --help", api=2)


@group(flags=V2)
def m2_auth(r):
    c = partial(r.ctl, api=2)
    U = ["-u", "root:rpw"]
    c("user-list-empty", "user list")
    c("role-list", "role list")
    c("enable-no-root", "auth enable")
    c("user-add-root", "user add root:rpw")
    c("user-add-alice", "user add alice:apw")
    c("user-add-exists", "user add alice:x")
    c("user-add-no-args", "user add")
    c("user-get", "user get alice")
    c("user-get-missing", "user get nobody")
    c("user-list", "user list")
    c("role-add", "role add rw")
    c("role-add-exists", "role add rw")
    c("role-grant-rw", "role grant rw --path /a/* --readwrite")
    c("role-grant-read", "role grant rw --path /b --read")
    c("role-grant-write", "role grant rw --path /c --write")
    c("role-grant-no-path", "role grant rw --read")
    c("role-grant-no-perm", "role grant rw --path /z")
    c("role-grant-again", "role grant rw --path /b --read")
    c("role-grant-missing", "role grant nope --path /b --read")
    c("role-get", "role get rw")
    c("role-get-missing", "role get nope")
    c("role-list2", "role list")
    c("user-grant", "user grant alice --roles rw")
    c("user-grant-again", "user grant alice --roles rw")
    c("user-grant-missing-role", "user grant alice --roles nope")
    c("user-get2", "user get alice")
    c("guest-role-get", "role get guest")
    c("enable", "auth enable")
    c("enable-again", ["auth", "enable"] + [])
    c("guest-set", "set /g v")
    c("role-get-guest-as-root", U + ["role", "get", "guest"])
    c("guest-revoke", U + ["role", "revoke", "guest", "--path", "/*", "--readwrite"])
    c("guest-set-denied", "set /g v2")
    c("guest-get-denied", "get /g")
    c("alice-set", "-u alice:apw set /a/x v")
    c("alice-get", "-u alice:apw get /a/x")
    c("alice-denied", "-u alice:apw set /other v")
    c("alice-read-only", "-u alice:apw set /b v")
    c("alice-bad-password", "-u alice:bad get /a/x")
    c("alice-ls-root-denied", "-u alice:apw ls /")
    c("alice-user-list", "-u alice:apw user list")
    c("unknown-user", "-u nobody:x get /a/x")
    c("env-username", "get /a/x", env={"ETCDCTL_USERNAME": "alice:apw"})
    c("root-get", U + ["get", "/a/x"])
    c("role-revoke", U + ["role", "revoke", "rw", "--path", "/b", "--read"])
    c("role-revoke-missing", U + ["role", "revoke", "rw", "--path", "/nope", "--read"])
    c("user-revoke", U + ["user", "revoke", "alice", "--roles", "rw"])
    c("user-revoke-again", U + ["user", "revoke", "alice", "--roles", "rw"])
    c("role-remove", U + ["role", "remove", "rw"])
    c("role-remove-missing", U + ["role", "remove", "rw"])
    c("user-remove", U + ["user", "remove", "alice"])
    c("user-remove-missing", U + ["user", "remove", "alice"])
    c("user-remove-root-denied", U + ["user", "remove", "root"])
    c("disable-no-user", "auth disable")
    c("disable", U + ["auth", "disable"])
    c("after-disable", "get /a/x")


@group(flags=V2, nodes=3)
def c2_cluster(r):
    lead(r, 1)
    open_to_members(r)
    c = partial(r.ctl, api=2)
    c("cluster-health", "cluster-health", norm=["sortlines"])
    c("member-list", "member list", norm=["sortlines"])
    c("member-list-json", "-o json member list", norm=["sortlines"])
    c("member-add-dup", "--no-sync member add n5 @PEER1@")
    c("member-add", "--no-sync member add n4 http://127.0.0.1:17991", volatile=["stdout"])
    r.learn()
    c("member-list-unstarted", "member list", norm=["sortlines"])
    c("cluster-health-unstarted", "cluster-health", norm=["sortlines"])
    c("member-add-second-refused", "--no-sync member add n5 http://127.0.0.1:17992")
    c("member-update-dup", "--no-sync member update @MID_unstarted_17991@ @PEER1@")
    c("member-update", "--no-sync member update @MID_unstarted_17991@ http://127.0.0.1:17993")
    c("member-remove", "--no-sync member remove @MID_unstarted_17991@")
    c("member-remove-again", "--no-sync member remove @MID_unstarted_17991@")
    c("member-remove-unknown", "member remove 123")
    c("member-remove-name", "member remove n9")
    c("member-add-no-args", "member add")
    c("member-update-no-args", "member update")
    c("member-remove-no-args", "member remove")
    c("set-on-follower", "set /f v", eps="@EP2@")
    c("get-from-other", "get -q /f", eps="@EP3@")
    c("member-help", "member --help", cap=900)


@group(flags=V2, nodes=3, spawns=True)
def c2_down(r):
    lead(r, 1)
    c = partial(r.ctl, api=2)
    r.do2("set /x 1")
    r.c.stop(2)
    c("one-down-health", "cluster-health", norm=["sortlines"], eps="@EP1@")
    c("one-down-get", "get /x")
    c("one-down-set", "set /x 2")
    r.c.stop(1)
    time.sleep(3)  # wait for the leader to notice that it lost its quorum
    c("majority-down-health", "cluster-health", norm=["sortlines"], eps="@EP1@")
    c("majority-down-get", "--no-sync get /x")
    c("majority-down-get-quorum", "--no-sync get -q /x")
    c("majority-down-set", "--no-sync set /x 3")
