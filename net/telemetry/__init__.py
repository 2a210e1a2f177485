"""A member's logs, metrics and traces."""
