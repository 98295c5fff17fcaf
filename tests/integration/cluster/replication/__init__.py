"""Failover, membership changes and recovery with several real brokers."""
