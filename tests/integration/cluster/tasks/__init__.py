"""Task features on real brokers and workers."""
