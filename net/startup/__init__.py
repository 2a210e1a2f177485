"""Member startup: bootstrap, discovery, recovery, snapshot restore and migration from etcd."""
