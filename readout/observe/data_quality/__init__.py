"""Records that are missing, refused or doubtful."""
