"""The protocols of PostgreSQL and Redis. ``sim.protocols`` describes what a decoder does."""
