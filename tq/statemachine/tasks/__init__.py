"""The lifecycle of a task, from its submission to its purge. Start with ``task.py``, then ``transitions.py``."""
