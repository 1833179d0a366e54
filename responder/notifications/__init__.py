"""Tells people what the responder has done, and what they must do."""
