"""The broker, which serves clients and workers from one node's replica of the state.

Start with ``broker.py``, which connects the components without any sockets. ``run.py`` runs it as a process.
"""
