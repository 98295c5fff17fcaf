"""Randomized clients and workers ("actors") that use simulated brokers and record their requests and responses.

An actor's connection can fail at any time. The actor then reconnects as a real client does: it resends requests that
have IDs, and a claim keeps its sequence number. Each connection goes to a random node, and actors sometimes leave a
node that returns errors or does not respond in time. Timestamps in the history come from an event counter, so their
order is exact. All randomness derives from the run's seed.

Start with ``actor.py``, the base class.
"""
