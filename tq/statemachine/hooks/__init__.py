"""Completion hooks, which submit a task when another task finishes. Start with ``trigger.py``."""
