"""Generates random durable programs, and checks their replay after crashes and careless deployments.

``generator.py`` builds and mutates the programs, and ``interpreter.py`` runs them as task functions. ``execution.py``
plays the worker of one task, using the real replay engine in virtual time (``runtimes.py``). ``broker.py`` puts the
real state machine and client methods behind it, without Raft or a network. ``checks.py`` lists what must hold, and
``case.py`` decides where to crash and when to deploy.

Run many programs with ``python -m tests.unit.durable.random_programs --programs 100000``.
"""
