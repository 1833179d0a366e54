"""Events as Kafka records: accepted forms and spellings, decoded columns, partitions and offsets."""
