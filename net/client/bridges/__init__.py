"""Run the Trio client from asyncio and from blocking code.

The bridges own a Trio thread and pass calls to it. Requests and retries belong in the rest of ``client``.
"""
