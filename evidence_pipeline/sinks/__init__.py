"""Only for editable installations. In the wheel, the whole package `sinks` takes this place."""
