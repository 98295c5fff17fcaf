"""Batch tasks, of which a worker runs several in one call. Start with ``batch_claim.py``."""
