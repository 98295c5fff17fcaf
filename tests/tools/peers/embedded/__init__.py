"""Compares task queues that run inside a web application. Each ``on_*`` module adapts one of them for ``host``."""

STEPS = 5
"""The number of steps in each durable function."""
