"""The metric kernel: computes each unit's value from its events. Pure."""
