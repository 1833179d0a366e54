"""Generates the events and lakes that the benchmarks read."""
