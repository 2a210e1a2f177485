"""What an application holds of a cluster: keys as text or bytes, watches, leases and transactions."""
