"""Embedded mode: ``App.embedded`` runs a worker in the application, and keeps the queue in a directory.

Start with ``embedded.py``.
"""
