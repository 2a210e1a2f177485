"""Run the Trio client from asyncio and from blocking code. Requests and retries belong in the layers below.

``asyncio_bridge`` and ``blocking_bridge`` have the proxies, which pass each call to a ``trio_thread``.
``sync`` declares the blocking types. Calls between processes stay on asyncio, through ``asyncio_loop``.
"""
