"""Authentication and authorization on a member: the authenticator, tokens and passwords.

Users, roles and the permission rules are replicated, so they belong in ``core.auth``.
"""
