"""Production implementations of the interfaces in ``net/world.py``.

The simulator never runs this code, so it must not influence replicated state. Fallbacks for other platforms
belong in ``common.portable``.
"""
