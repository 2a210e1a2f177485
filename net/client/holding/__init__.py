"""What a block holds, and how it loses that: handles, leases, ownership of keys, and fences."""
