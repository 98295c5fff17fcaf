"""The operations that a durable task records and replays: steps, sleeps, waits, submissions and signals.

Start with ``step.py``, and then read ``operation.py``, which records and replays one operation.
"""
