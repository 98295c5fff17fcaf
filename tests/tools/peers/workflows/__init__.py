"""Compares workflows. Each ``on_*`` module runs a group and chains on one system, and returns how many tasks ran."""

GROUP_SIZE = 1_000
CHAIN_COUNT, CHAIN_LENGTH = 100, 10
TIMEOUT_SECONDS = 60
ATTEMPTS = 7
