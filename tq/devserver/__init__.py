"""Runs brokers and workers as local processes.

``run.py`` is the supervisor behind ``tq dev``. ``processes.py`` is the harness of the benchmarks, demo and tests.
"""
