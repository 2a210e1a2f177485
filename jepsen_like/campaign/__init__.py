"""Fault-injection campaigns: plans, scenarios, parallel execution, shrinking and stored runs.

Managing real processes belongs in ``real``, and the command line in ``campaign_command``.
"""
