"""The statistical tests of rollback rules. Pure."""
