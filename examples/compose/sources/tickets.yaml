# What the relay of docker-compose.yml reads. Replace it with your own files; ../../sources has more examples.
topic: tickets
events:
  - kind: outcome
    where: {type: reopened}
    set: {event: ticket_reopened}
    fields: {unitId: conversation_id, timestamp: reopened_at}
