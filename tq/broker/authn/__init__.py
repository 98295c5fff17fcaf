"""Authentication of clients by API key, login token or password. Start with ``authentication.py``."""
