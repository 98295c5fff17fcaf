"""Connections from clients and workers to brokers: options, DNS, TCP and TLS. Start with ``connect.py``."""
