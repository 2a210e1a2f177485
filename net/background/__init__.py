"""What goes on beside requests: leases end, versions rise, history is compacted, hashes are compared."""
