"""Report requests: in the debug log, in warnings about slow ones, as OpenTelemetry spans, in the audit log.

All four derive from one ``RequestRecord`` and show only its ``summary``, which has no value or password.
"""
