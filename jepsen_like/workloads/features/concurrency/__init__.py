"""Workloads for locks, elections, queues, barriers and registries."""
