"""The transactional key-value store that holds the replicated state, in LMDB or in memory.

Start with ``store.py`` for the interface, and ``keys.py`` for the key formats.
"""
