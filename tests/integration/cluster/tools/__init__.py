"""The demo, the benchmarks and the fault injection tools."""
