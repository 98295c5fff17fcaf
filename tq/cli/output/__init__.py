"""Formatting of command output for terminals and pipes. Start with ``render.py``."""
