"""What the benchmarks share: starting a library's ranks on the testbed, and saving results."""
