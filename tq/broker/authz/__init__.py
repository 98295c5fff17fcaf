"""Authorization and auditing of requests."""
