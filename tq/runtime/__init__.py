"""The only package that may use private parts of CPython, asyncio, trio and anyio.

Each such use belongs to a ``Capability`` (``capability.py``), which is probed by its behaviour. When a probe fails, tq
warns, and the functions that need the capability use the fallback that it describes. ``startup.py`` lists the
capabilities. The modules import trio and asyncio only when they need them, because clients load this package too.
"""
