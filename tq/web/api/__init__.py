"""The HTTP and gRPC APIs.

Start with ``operations.py``, which defines an operation. Both APIs are derived from the table in ``routes.py``.
"""
