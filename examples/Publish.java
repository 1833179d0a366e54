import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

void main() {
    var settings = Map.<String, Object>of("bootstrap.servers", "localhost:9092");
    var event = """
        {"event": "support_conversation_outcome", "flagKey": "support_answer_model_route", "unitId": "conv_98271",
        "variation": "candidate", "latencyMs": 1840, "timestamp": "%s"}""".formatted(Instant.now());
    try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
        producer.send(new ProducerRecord<>("outcomes", "conv_98271", event), (_, error) -> {
            if (error != null) error.printStackTrace();
        });
    } // sends what is queued
}
