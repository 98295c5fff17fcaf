"""Protects a worker from handlers that change, fork or exit its process, and measures that process's usage.

Start with ``restore.py``.
"""
