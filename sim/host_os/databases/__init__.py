"""SQLite on the simulated disk."""
