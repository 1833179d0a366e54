"""Release plans: the `plan` of a flag file, the `steps` taken under it, and the state that follows from both."""
