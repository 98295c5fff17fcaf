"""TLS, API keys, logins and permissions."""
