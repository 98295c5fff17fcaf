"""Queue settings, task counters, and the numbers that stand for names. Start with ``queue_settings.py``."""
