"""Computes readouts for commands, pages, exports and the responder, and decides when they are outdated."""
