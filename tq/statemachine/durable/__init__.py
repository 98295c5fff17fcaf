"""Durable execution in the state machine: step logs, suspension, promises and compensation.

Start with ``step_log.py``.
"""
