"""Who got which variation, and which models their calls ran."""
