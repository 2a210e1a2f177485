"""Fault-injection campaigns: plans, scenarios, parallel execution, shrinking and stored runs."""
