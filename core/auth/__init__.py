"""The replicated state of authentication (users, roles, permissions) and the authorization checks.

Tokens and password hashing need a clock or randomness, so they belong in ``net.server.auth``.
"""
