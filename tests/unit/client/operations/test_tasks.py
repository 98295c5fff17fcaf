"""Cancelling a task by its unique key."""
