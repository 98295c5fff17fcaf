"""This node's copy of the state: log application, events, snapshots and backups."""
