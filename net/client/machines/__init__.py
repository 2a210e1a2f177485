"""State machines: ``calls`` encodes commands and queries for ``rpc``, and ``subscription`` polls events."""
