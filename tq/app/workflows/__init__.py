"""Workflows: chains and groups of tasks that pass their results to each other.

Start with ``workflow.py``, which builds the nodes that ``tq/calls/submit.py`` sends.
"""
