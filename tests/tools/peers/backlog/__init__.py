"""Compares how fast workers drain a backlog on three nodes: tq, and Celery and Dramatiq on RabbitMQ's quorum queues.

A bare consumer of each broker shows how much of the time is the broker's. Each ``on_*`` module is one system's worker.
"""
