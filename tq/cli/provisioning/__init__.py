"""Generation of configuration files and certificates for nodes. Start with ``node_files.py``."""
