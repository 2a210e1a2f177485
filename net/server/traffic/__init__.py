"""The sources of a member's load, for ``tercetctl top`` and the console."""
