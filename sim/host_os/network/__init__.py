"""Sockets and name resolution.

This package replaces the class ``socket.socket``, the lookups of ``socket`` and asyncio, and the methods with
which ``ssl.SSLContext`` loads files and wraps a connection. OpenSSL is real, and works on memory buffers.
"""
