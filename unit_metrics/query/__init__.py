"""The DuckDB views of the lake; `unit_metrics.views` connects to them."""
