"""Workloads for locks, elections, queues, barriers, registries and ``Client.spread``."""
