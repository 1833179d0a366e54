"""`python -m evidence_pipeline` is the command `evidence`."""

from evidence_pipeline import command

if __name__ == "__main__":
    command()
