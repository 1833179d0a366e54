"""The parts of a metric's definition, and the confidence intervals that compare its values."""
