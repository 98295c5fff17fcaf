FUNCTIONS = 50
"""So many at a time."""
