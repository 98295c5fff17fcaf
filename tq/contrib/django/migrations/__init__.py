"""The migrations of the outbox's tables, which ``0001_initial.py`` creates."""
