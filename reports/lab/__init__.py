"""The Raft lab: test a student's Raft implementation and explain its failures.

The rules and scenarios that test a server belong in ``sim.model.lab``.
"""
