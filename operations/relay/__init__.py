"""The relay: reads other teams' topics, maps their records to events, and publishes these to our three topics."""
