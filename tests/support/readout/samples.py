"""Computes a sample from arrays at hand, by the same steps as a readout with a single block."""

from readout.observe.metrics.samples import estimate, sample_from
from readout.observe.metrics.sums import ALL_ROWS, sum_calls_up_to, sum_sample


def sample_of(values, weights, quantile=None, rows=ALL_ROWS):
    sums = sum_sample(values, weights, rows, with_distribution=quantile is not None)
    [calls_up_to] = sum_calls_up_to(values, weights, [rows], [estimate(sums, quantile) if sums.has_calls else None])
    return sample_from(sums, quantile, calls_up_to)
