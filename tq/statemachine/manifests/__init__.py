"""The manifests in which workers publish the task options of their apps. Start with ``deploys.py``."""
