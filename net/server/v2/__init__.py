"""etcd's v2 HTTP API: keys, members, statistics and auth."""
