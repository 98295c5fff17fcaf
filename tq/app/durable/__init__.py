"""The operations that a durable task records and replays: steps, sleeps, waits, submissions and signals.

Start with ``step.py``, and then read ``step_call.py``, which records and replays one operation. The step history itself
is in ``tq.worker.durable``.
"""
