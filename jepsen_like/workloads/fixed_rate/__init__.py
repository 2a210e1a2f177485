"""The workload ``fixed-rate``: an open-loop load, which continues during the faults and after healing.

The clients of other workloads wait for each response, so they never build up a backlog. Here operations
arrive on a schedule, like the requests of a web server. A *load* is one kind of operation (``kinds``) on a
client of its own. ``driver`` starts and measures the operations, and ``checkers.load`` checks the result.
"""
