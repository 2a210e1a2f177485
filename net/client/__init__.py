"""The public client API: keys and values as ``str`` or ``bytes``, watches, leases and transactions.

The client works with Tercet and with etcd, and never imports the server. A client that calls a member in its
own process belongs in ``embed``.
"""
