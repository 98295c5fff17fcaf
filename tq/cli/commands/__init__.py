"""The commands of the ``tq`` program.

Most modules are named after their command. Start with ``values.py``, which is a short example.
"""
