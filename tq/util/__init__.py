"""Helpers that depend only on the standard library and on tq's limits."""
