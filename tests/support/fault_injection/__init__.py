"""Clock and disk fault injection for real brokers. See ``machine.py``."""
