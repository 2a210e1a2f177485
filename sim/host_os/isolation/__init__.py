"""Keep a run and the real host apart: allowed calls, earlier references to real functions, and hangs."""
