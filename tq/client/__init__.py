"""The low-level clients, ``Client`` and ``AsyncClient``, which expose the methods defined in ``operations``."""
