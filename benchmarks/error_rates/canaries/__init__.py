"""Plays harms and harmless incidents against the rollback rules of `evidence init`, on a simulated clock."""
