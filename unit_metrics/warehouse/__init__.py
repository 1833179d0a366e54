"""Tables that flag files name: Parquet and CSV files outside the lake, as people and programs save them."""
