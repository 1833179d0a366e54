"""Only for editable installations. In the wheel, the whole package `contracts` takes this place."""
