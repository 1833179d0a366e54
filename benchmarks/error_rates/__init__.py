"""Measures false alarms, missed harm and wrong verdicts. The figures are in `benchmarks/error-rates.md`."""
