"""Workloads for v3 authentication and authorization."""
