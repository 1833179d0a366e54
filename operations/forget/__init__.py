"""`evidence forget`: erases units from the lake, and lists the copies that remain. Start with `request.py`."""
