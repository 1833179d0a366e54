# The table `orders` from Debezium's PostgreSQL connector, with Kafka Connect's default JSON converter.
# With Avro or schemas.enable=false, remove `payload.` from the paths; without schemas, also add `scale: 2` to `total`.
# Add this metric to the file from `evidence init --unit conversation`:
#   revenue: {event: order_paid, field: total, kind: mean, aggregate: sum, window: 1d, goal: increase}
topic: shop.public.orders
events:
  - kind: outcome
    changes:                               # the last version of each row counts
      deletedWhen: {payload.op: d}
    where: {payload.after.status: paid}    # an order that is refunded later no longer counts
    set: {event: order_paid}
    fields:
      eventId: [payload.after.id, payload.before.id]       # the primary key
      unitId: payload.after.conversation_id
      timestamp: {from: payload.after.paid_at, zone: UTC}  # the zone of a TIMESTAMP column's values
      total: {from: payload.after.total}
