"""The commands of `evidence release`."""
