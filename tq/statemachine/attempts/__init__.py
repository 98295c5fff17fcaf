"""Worker sessions, their leases and the outcomes of their attempts. Start with ``claim.py``, then ``report.py``."""
