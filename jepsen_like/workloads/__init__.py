"""Workloads: the clients that generate and record the operations of a run."""
