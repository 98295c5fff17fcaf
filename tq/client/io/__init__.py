"""Drivers that run client operations on sockets, threads and event loops."""
