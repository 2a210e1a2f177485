"""Model checking of the bare Raft core, without drivers: random and exhaustive search, transcripts."""
