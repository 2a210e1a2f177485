"""The public client API: keys and values as ``str`` or ``bytes``, watches, leases and transactions."""
