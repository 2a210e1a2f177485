"""Command names, usage lines and flags as data, matching etcdctl and etcdutl."""
