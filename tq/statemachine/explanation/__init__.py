"""Finds out why a task or group is in its current state, for ``tq explain``.

The result is data: *clauses*, which are codes with fields, and the facts that clients receive. The wording of each
clause is in ``tq/diagnosis/task_rules.py``.

Start with ``task.py``.
"""
