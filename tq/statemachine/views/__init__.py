"""Read-only views of the state, such as task listings and explanations. Start with ``queries.py``."""
