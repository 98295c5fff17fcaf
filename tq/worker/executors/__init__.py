"""Runs handlers in threads, in child processes, on trio or on asyncio.

Start with ``invoke.py``, through which every executor calls a handler, and then read ``threads.py``.
"""
