"""The high-level Python API: apps, tasks, workflows, durable execution and result handles."""
