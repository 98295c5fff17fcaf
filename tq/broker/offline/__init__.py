"""Operations on the data directory of a stopped node: restoring, rebuilding, compacting and reading it.

Start with ``restore.py``.
"""
