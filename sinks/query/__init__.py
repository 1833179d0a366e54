"""The DuckDB views of the lake; `sinks.views` connects to them."""
