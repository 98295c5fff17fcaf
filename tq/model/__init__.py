"""The data model that all components share: task specs, options, enums, cron expressions and CBOR.

Start with ``task_spec.py``, which defines a submitted task, and ``enums.py``, which has its states.
"""
