"""Checkers that inspect what was observed during a run and report violated guarantees.

Start with ``history.py``, which lists the rules for a recorded history. ``history_records.py`` defines its records.
"""
