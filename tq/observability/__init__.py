"""Logging, metrics and diagnostics."""
