"""The wire protocol that clients and workers use with a broker.

Start with ``messages/``. ``frames.py`` and ``codec.py`` encode the messages, and ``connection.py`` is the state machine
of a connection.
"""
