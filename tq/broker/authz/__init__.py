"""Authorization and auditing of requests.

Start with ``authorization.py``. Then read ``queue_filter.py``, which hides other queues from restricted API keys.
"""
