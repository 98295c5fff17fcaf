"""Why pending tasks are not running. Start with ``kinds.py``."""
