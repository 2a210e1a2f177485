"""What a block holds, and how it loses that: leases, ownership of keys, and fences."""
