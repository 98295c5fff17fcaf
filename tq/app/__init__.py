"""The high-level Python API: apps, tasks, workflows, durable execution and result handles.

Start with ``app.py``. ``task.py`` submits a call, and ``invoke.py`` runs it in a worker.
"""
