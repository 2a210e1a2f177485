"""Let a crash reset the variables of the user's modules, which functions and state machines share.

``uses`` finds the variables that the programs and the test can reach, ``contents`` saves and restores the
value of one, and ``resets`` decides which host has changed it and whether a crash may reset it.
"""
