"""Runs programs, measures them, and checks their facts."""
