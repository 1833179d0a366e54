"""Step 2, decode: turns records into columns of valid events, or refuses them. Start at `decoder.py`."""
