"""Keeps Django's per-thread state working in attempts and steps, in any app whose process has loaded Django.

These modules never import Django. The task backend, which does, is in ``tq.contrib.django``.

Start with ``context.py``.
"""
