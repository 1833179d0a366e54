"""Decides when a worker makes checkpoints, closes windows and compacts the lake."""
