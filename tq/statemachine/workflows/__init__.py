"""Dependencies, groups and the workflows that consist of them. Start with ``dependencies.py``, then ``group.py``."""
