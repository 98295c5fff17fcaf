"""The drivers that connect the client's core to sockets, threads and event loops.

Start with ``runner.py``, which has the base classes of both drivers.
"""
