"""Measures time, memory and requests. The figures are in `benchmarks/speed.md`."""
