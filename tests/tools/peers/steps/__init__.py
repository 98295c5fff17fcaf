FUNCTIONS = 50
"""The number of durable functions that run concurrently."""
