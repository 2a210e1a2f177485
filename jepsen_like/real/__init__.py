"""Run campaigns against real processes: Tercet, etcd, or any server with etcd's flags.

Plans, workloads and checkers are shared with simulated runs, and belong in the layers below.
"""
