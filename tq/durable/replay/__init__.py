"""The state of one run, which makes every replay see the same events in the same order.

Start with ``step_log.py``.
"""
