"""The statistics of metrics. Tasks compute `sums`, and `samples` turns the merged sums into estimates."""
