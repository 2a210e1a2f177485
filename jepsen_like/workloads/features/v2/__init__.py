"""Workloads for the v2 API: keys, TTLs and auth."""
