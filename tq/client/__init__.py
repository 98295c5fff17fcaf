"""The low-level clients, ``Client`` and ``AsyncClient``, which expose the methods defined in ``operations``.

Start with ``sync_client.py``, and then read ``core.py`` for the protocol logic.
"""
