"""The fork server, and the transfer of a run's error from its child to the user's process."""
