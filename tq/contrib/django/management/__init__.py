"""tq's commands for ``manage.py``. Start with ``commands/tq_worker.py``."""
