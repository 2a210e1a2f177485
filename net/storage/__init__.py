"""A member's persistent storage: WAL, backend commits, record chunks, compaction and quota."""
