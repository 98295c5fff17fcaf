"""Building blocks for all broker layers: connections, request routing and timers.

Start with ``requester.py``, which is a handler's view of a client, and ``context.py``.
"""
