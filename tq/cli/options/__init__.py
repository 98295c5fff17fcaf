"""Options and argument parsing that several commands share. Start with ``shared.py``."""
