"""Counters, time series and status reports."""
