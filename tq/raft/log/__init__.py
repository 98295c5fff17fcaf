"""The Raft log and the other persistent Raft state on disk.

Start with ``journal.py``. ``records.py`` has the byte format, and ``recovery.py`` opens the log at startup.
"""
