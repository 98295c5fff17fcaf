"""The worker, which claims tasks from a broker, runs their handlers and reports the outcomes.

Start with ``core.py``, which makes the decisions, and ``driver.py``, which performs their I/O. ``run.py`` is the entry
point of ``tq worker``.
"""
