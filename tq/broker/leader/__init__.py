"""The components that are active only on the leader: group commit, claims, leases and membership changes.

Start with ``leadership.py``, which owns them, and then read ``proposer.py`` and ``claims.py``.
"""
