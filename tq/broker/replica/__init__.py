"""This node's copy of the state: log application, events, snapshots and backups.

Start with ``replica.py``, and then read ``applier.py``.
"""
