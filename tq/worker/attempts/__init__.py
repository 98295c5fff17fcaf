"""A worker's attempts from grant to outcome, and the requests that their handlers make meanwhile.

Start with ``tracker.py`` for the worker's view of an attempt, or with ``tq/attempt/state.py`` for the handler's.
"""
