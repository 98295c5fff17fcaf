"""Schedules, which submit tasks at recurring times. Start with ``crons.py``."""
