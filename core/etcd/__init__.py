"""etcd's file formats, for migration from and to etcd.

A running member does not store its data in these formats; see ``core.wal`` and ``core.backend_schema``.
"""
