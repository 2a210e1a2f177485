"""Workloads for the public client (``import tercet``), which reaches the cluster through a faulty proxy."""
