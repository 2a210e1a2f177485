"""Jepsen's tools for users' tests: ``tercet.History``, ``tercet.strategies`` and ``tercet.LocalCluster``.

``tercet.simulate``, with its search and its runner, belongs in ``sim.search``.
"""
