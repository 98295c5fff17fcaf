"""API keys, permissions, browser logins and passwords."""
