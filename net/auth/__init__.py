"""Authentication and authorization on a member: the authenticator, tokens and passwords."""
