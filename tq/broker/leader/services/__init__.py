"""The leader's periodic services, which propose the commands that are due (see ``core/periodic.py``).

Start with ``advance_timers.py``.
"""
