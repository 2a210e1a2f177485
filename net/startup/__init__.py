"""Member startup: bootstrap, discovery, recovery, snapshot restore and migration from etcd.

This code runs before a member serves clients. Periodic work belongs in ``background``.
"""
