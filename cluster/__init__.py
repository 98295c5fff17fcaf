"""Scripts that run a complete cluster on the local machine, for demos and experiments."""
