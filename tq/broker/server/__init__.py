"""The broker's sockets, TLS and health endpoints. Start with ``listen.py`` for clients, or ``peers.py`` for nodes."""
