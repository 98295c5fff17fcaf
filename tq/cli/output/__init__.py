"""Formatting of command output for terminals and pipes."""
