"""`python -m evidence_pipeline` is the command `evidence`."""

from evidence_pipeline.launcher import command

command()
