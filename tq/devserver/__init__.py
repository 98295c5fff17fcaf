"""The process supervisor behind ``tq dev``, which runs brokers and a worker for local development.

Start with ``run.py``.
"""
