"""Checks the topics against the lake, and continues a lake after they have changed."""
