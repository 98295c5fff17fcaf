"""Logging, metrics and diagnostics.

Start with ``log_setup.py`` for logging, ``metrics.py`` for Prometheus, or ``diagnostics.py`` for the problems that tq
reports to operators.
"""
