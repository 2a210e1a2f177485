"""Search for each planted bug, then shrink and replay it."""
