"""Cluster formation and membership changes. Start with ``bootstrap.py``, and then read ``changes.py``."""
