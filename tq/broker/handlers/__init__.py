"""The request handlers, with one module per subject. Start with ``dispatch.py``, and then read ``writes.py``.

A handler that is a generator yields so that other clients are served (``core/chunked_replies.py``), and *hidden* means
outside the queues of the caller's API key (``authz/queue_filter.py``).
"""
