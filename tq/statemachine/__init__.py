"""The deterministic state machine, which applies the replicated log to the store.

Start with ``apply.py``. All features build on ``tasks/`` and ``attempts/``.
"""
