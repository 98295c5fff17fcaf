"""The handler's side of an attempt: its state, its outcome, and its requests to the broker.

Start with ``state.py``. The worker's side, from the grant to the report, is in ``tq.worker.attempts``.
"""
