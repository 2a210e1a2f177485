"""SQLite on the simulated disk.

``sqlite3.connect``, ``Connection`` and ``Cursor`` are replaced. SQLite itself is the real library, with a VFS
that passes its file calls and locks to the simulated host.
"""
