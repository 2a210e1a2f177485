"""One task owns one core: what is proposed, read, applied, persisted, and how long work takes turns."""
