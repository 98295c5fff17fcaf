"""Counters, time series and status reports. Start with ``counters.py``, or ``node_status.py`` for the reports."""
