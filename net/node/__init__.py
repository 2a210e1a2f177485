"""The Raft node driver: one task steps one core and handles proposals, reads, persistence and apply."""
