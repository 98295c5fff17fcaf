"""API keys, permissions, browser logins and passwords. Start with ``permissions.py``."""
