"""The commands that run a worker (``tq_worker.py``) and an outbox relay (``tq_outbox.py``)."""
