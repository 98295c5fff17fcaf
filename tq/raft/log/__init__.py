"""The Raft log and the other persistent Raft state on disk."""
