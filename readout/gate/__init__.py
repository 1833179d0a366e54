"""The offline gate: whether a candidate is good enough on evaluation cases to get any traffic."""
