"""A member inside the user's process, and its client."""
