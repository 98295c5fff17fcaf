"""A document service that calls a rate-limited language model."""
