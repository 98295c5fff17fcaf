"""Generation of configuration files and certificates for nodes."""
