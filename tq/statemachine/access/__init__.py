"""API keys, their restrictions and the audit log. Start with ``keyring.py``."""
