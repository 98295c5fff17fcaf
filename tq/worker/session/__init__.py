"""The parts of a worker's session with the broker: registration, claims, reports and heartbeats.

Start with ``claims.py`` and ``reports.py``.
"""
