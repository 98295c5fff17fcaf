"""Logging and metrics.

Start with ``log_setup.py`` for logging, or ``metrics.py`` for Prometheus.
"""
