package shop;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.Map;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.springframework.kafka.core.DefaultKafkaConsumerFactory;
import org.springframework.kafka.core.DefaultKafkaProducerFactory;
import org.springframework.kafka.core.KafkaTemplate;
import org.springframework.kafka.listener.ContainerProperties;
import org.springframework.kafka.listener.KafkaMessageListenerContainer;
import org.springframework.kafka.listener.MessageListener;
import org.springframework.kafka.support.serializer.JacksonJsonDeserializer;
import org.springframework.kafka.support.serializer.JacksonJsonSerializer;

/** A relay with JacksonJsonSerializer, and a consumer whose JacksonJsonDeserializer has no target type; see ../programs.py. */
public final class SpringKafka {
    public static void main(String[] arguments) throws Exception {
        if (arguments[0].equals("relay")) {
            relay(arguments[1], arguments[2]);
        } else {
            consume(arguments[1], arguments[2]);
        }
    }

    private static void relay(String brokers, String topic) throws Exception {
        var factory = new DefaultKafkaProducerFactory<String, OrderPlaced>(Map.of(
                "bootstrap.servers", brokers,
                "key.serializer", StringSerializer.class,
                "value.serializer", JacksonJsonSerializer.class));
        var template = new KafkaTemplate<>(factory);
        for (String line : new String(System.in.readAllBytes(), UTF_8).split("\n")) {
            String[] fields = line.split("\t");
            var record = new ProducerRecord<>(topic, fields[1], OrderPlaced.JSON.readValue(fields[2], OrderPlaced.class));
            record.headers().add("message-id", fields[0].getBytes(UTF_8));
            template.send(record).get();
        }
        factory.destroy();
    }

    private static void consume(String brokers, String topic) {
        var factory = new DefaultKafkaConsumerFactory<String, OrderPlaced>(Map.of(
                "bootstrap.servers", brokers,
                "group.id", topic,
                "key.deserializer", StringDeserializer.class,
                "value.deserializer", JacksonJsonDeserializer.class,
                JacksonJsonDeserializer.TRUSTED_PACKAGES, "shop"));
        MessageListener<String, OrderPlaced> listener = record ->
                OrderPlaced.print(new String(record.headers().lastHeader("message-id").value(), UTF_8), record.key(), record.value());
        var properties = new ContainerProperties(topic);
        properties.setMessageListener(listener);
        new KafkaMessageListenerContainer<>(factory, properties).start();
    }
}
