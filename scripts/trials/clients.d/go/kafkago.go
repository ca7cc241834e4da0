package main

import (
	"context"

	"github.com/segmentio/kafka-go"
)

func relayWithKafkaGo(brokers []string, topic string) {
	// By default the writer waits for no acknowledgement, which a relay needs before it marks a row as sent.
	writer := kafka.Writer{Addr: kafka.TCP(brokers...), Topic: topic, RequiredAcks: kafka.RequireAll}
	var messages []kafka.Message
	for _, one := range readEvents() {
		messages = append(messages, kafka.Message{Key: one.key, Value: one.value, Headers: []kafka.Header{{Key: idHeader, Value: one.id}}})
	}
	must(writer.WriteMessages(context.Background(), messages...))
	must(writer.Close())
}

func consumeWithKafkaGo(brokers []string, topic string) {
	reader := kafka.NewReader(kafka.ReaderConfig{Brokers: brokers, Topic: topic, GroupID: topic})
	for {
		message, err := reader.ReadMessage(context.Background())
		must(err)
		one := event{key: message.Key, value: message.Value}
		for _, header := range message.Headers {
			if header.Key == idHeader {
				one.id = header.Value
			}
		}
		one.print()
	}
}
