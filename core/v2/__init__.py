"""etcd's v2 store: a replicated tree of directories and values."""
