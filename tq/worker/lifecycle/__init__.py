"""Monitors, restarts and shuts down a worker's process, and ends the subprocesses of its tasks.

Start with ``signals.py`` for shutdowns, or with ``restart_policy.py`` for restarts.
"""
