"""The web UI and the HTTP and gRPC APIs. They run in their own process, as an ordinary client of the brokers.

Start with ``server.py``, which serves ``ui/`` and ``api/``.
"""
