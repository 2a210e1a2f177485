"""The client's interface to user-defined state machines."""
