"""Serves the rollback rules: watches new events, decides when rules are evaluated, and publishes their signals."""
