"""The service behind `evidence respond`: it rolls flags back, sets the splits of releases, and notifies people."""
