"""What users get right now, read directly from Kafka. It verifies rollbacks, and is a witness for releases."""
