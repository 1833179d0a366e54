"""Source files map other systems' records to events, for the relay and the importer. Start with `fields`. No I/O."""
