"""Deploy a class that ``evolution`` has accepted.

``activation`` makes it the active class in one log entry, which changes only metadata. ``rewrite`` then
converts the stored values in the background.
"""
