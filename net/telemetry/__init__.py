"""A member's logs, metrics and traces.

Telemetry only observes. No decision of a member may depend on it.
"""
