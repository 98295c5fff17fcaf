"""Runs every durable operation under every circumstance, and compares each run with the operation's plain run.

Three tables define the test, so that a new feature needs one row:

- ``operations.py`` lists what a task can do.
- ``circumstances.py`` lists the conditions under which it does so.
- ``rules.py`` lists the differences from the plain run, each with the heading that documents it for users.

A ``Case`` is a choice of rows. ``program.py`` builds its durable task, ``driver.py`` runs that task on one of the
brokers in ``stages.py``, and ``oracle.py`` checks the ``Journal`` of the run.

Run random triples of rows with ``python -m tests.simulation.combination --minutes 10``.
"""
