"""Flag files: `fields` defines them, `reader` validates their text, and `checklist` and `changes` review them."""
