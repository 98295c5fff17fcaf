"""The broker's sockets, TLS and health endpoints."""
