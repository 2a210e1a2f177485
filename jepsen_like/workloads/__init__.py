"""Workloads: the clients that generate and record the operations of a run.

A workload uses only client APIs, so that it also runs against etcd. Faults belong in ``sim.faults``.
"""
