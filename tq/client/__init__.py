"""The low-level clients. ``blocking`` and ``asynchronous`` expose the methods of ``verbs`` and ``session``."""
