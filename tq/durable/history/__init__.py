"""A task's stored step records.

Start with ``entries.py``, which reads those of earlier runs. ``writer.py`` sends new ones to the broker.
"""
