"""Cluster formation and membership changes."""
