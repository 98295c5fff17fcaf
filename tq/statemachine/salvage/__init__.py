"""Offline repair of a state that has lost rows. A running broker never uses this package.

Start with ``repair.py``.
"""
