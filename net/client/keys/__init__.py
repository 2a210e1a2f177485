"""Keys and values as ``str`` or ``bytes``: range reads, watches, observers and transactions."""
