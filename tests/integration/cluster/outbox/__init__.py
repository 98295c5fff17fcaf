"""The transactional outbox on real databases."""
