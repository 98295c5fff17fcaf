"""The benchmarks behind ``tq bench``.

Start with ``scenarios.py``, which defines the scenarios and their targets. ``run.py`` is the entry point.
"""
