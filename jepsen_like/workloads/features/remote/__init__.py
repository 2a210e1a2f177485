"""The workload for calls between processes.

``ledger`` has the truth about each call, and checks the promises against it. ``services`` has the served
classes and the ways to call them. ``nodes`` runs the processes, and ``workload`` disturbs them.
``attendance`` checks a presence table.
"""
