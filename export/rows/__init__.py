"""The rows of the tables that have a file per hour."""
