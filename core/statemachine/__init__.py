"""State machines that users write: declared as classes, kept as rows, moved on by entries of the one log."""
