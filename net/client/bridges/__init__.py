"""Run the Trio client from asyncio and from blocking code."""
