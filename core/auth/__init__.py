"""The replicated state of authentication (users, roles, permissions) and the authorization checks."""
