"""Background tasks: lease and key expiry, version monitors, auto compaction and corruption checks."""
