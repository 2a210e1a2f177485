"""A member's settings: ``MemberConfig``, and the flags, environment variables and file that set it.

The flags of other programs belong in ``cli``.
"""
