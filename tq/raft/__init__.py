"""Raft consensus on top of PySyncObj, with tq's own log, elections, snapshots and transport.

Start with ``node.py``, which lists the invariants, and then read ``driver.py``, which runs a node.
"""
