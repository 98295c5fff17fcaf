"""Benchmark scenarios for tq's developers: ``python -m tests.tools.bench``, with the options of ``tq bench``."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
"""The scenarios' processes run in a temporary directory, so they need this one in PYTHONPATH."""
