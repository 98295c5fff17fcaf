"""Durable execution: records a task's steps, sleeps, waits and submissions, and replays them in later runs.

Start with ``run.py``, through which a worker starts and ends a run. ``function_calls.py`` calls the task's function.
Each subpackage imports only those before it:

1. ``history`` reads and writes the stored records.
2. ``errors`` stores and rebuilds a step's error.
3. ``replay`` matches the function's calls to the records, and orders their outcomes.
4. ``operations`` has the calls themselves.

A process that only submits tasks does not load the replay engine, so the modules that ``App`` needs import it lazily.
"""
