"""The state machine of ``booking.py``, in three releases. A real project has one file and its history."""
