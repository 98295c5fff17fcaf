"""Turns the facts that brokers report into findings and advice.

The state machine returns only facts. The tables in ``rules.py`` and ``task_rules.py`` have all wording, severities and
remedies, and the other modules decide which of them apply. ``tq doctor``, ``tq explain``, the web UI, an embedded
application's log and the metric ``tq_problems`` only render the results, so they cannot disagree.

Start with ``rules.py`` and ``inspection.py`` for the problems of a cluster, or with ``task_rules.py`` for one task.
"""
