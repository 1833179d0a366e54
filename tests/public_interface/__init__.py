"""What programs build on, as released versions had it: `interface.txt` lists it, and tests hold today's against it."""
