"""Checkers that inspect what was observed during a run and report violated guarantees."""
