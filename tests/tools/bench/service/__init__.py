"""Compare one small service on three nodes that embed members, and on one PostgreSQL server."""
