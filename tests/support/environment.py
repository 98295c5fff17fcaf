"""Keeps a developer's own cluster, API key and data directory out of the tests."""

import os

CONNECTION_VARIABLES = {"TQ_BROKERS", "TQ_API_KEY", "TQ_API_KEY_FILE", "TQ_CA_FILE", "TQ_OUTBOX", "TQ_WORKER_METRICS"}


def clear_tq_variables() -> None:
    """Remove the connection variables, and the broker settings of the form ``TQ_SECTION__KEY``."""
    for name in list(os.environ):
        if name in CONNECTION_VARIABLES or (name.startswith("TQ_") and "__" in name):
            del os.environ[name]
