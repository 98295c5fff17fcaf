"""Ranked key-value writes on clusters that do not support ranks yet."""
