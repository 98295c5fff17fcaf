"""The concurrency, rate, ordering and fairness rules that decide when a pending task may start.

Start with ``key_limits.py``, or with ``gates.py`` for named limits.
"""
