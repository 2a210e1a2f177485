"""The trace player: a self-contained HTML page, its local server and "what if?" branches."""
