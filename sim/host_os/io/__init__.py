"""Descriptors of any kind: their common calls, pipes, polling and buffering."""
