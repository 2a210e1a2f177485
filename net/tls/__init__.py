"""Certificates and encrypted connections.

Mapping a certificate to a user belongs in ``server.auth``.
"""
