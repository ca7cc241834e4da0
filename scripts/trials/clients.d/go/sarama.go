package main

import (
	"context"

	"github.com/IBM/sarama"
)

func relayWithSarama(brokers []string, topic string) {
	producer, err := sarama.NewSyncProducer(brokers, nil)
	must(err)
	for _, one := range readEvents() {
		_, _, err := producer.SendMessage(&sarama.ProducerMessage{
			Topic:   topic,
			Key:     sarama.ByteEncoder(one.key),
			Value:   sarama.ByteEncoder(one.value),
			Headers: []sarama.RecordHeader{{Key: []byte(idHeader), Value: one.id}},
		})
		must(err)
	}
	must(producer.Close())
}

type printer struct{}

func (printer) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (printer) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (printer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		one := event{key: message.Key, value: message.Value}
		for _, header := range message.Headers {
			if string(header.Key) == idHeader {
				one.id = header.Value
			}
		}
		one.print()
		session.MarkMessage(message, "")
	}
	return nil
}

func consumeWithSarama(brokers []string, topic string) {
	group, err := sarama.NewConsumerGroup(brokers, topic, sarama.NewConfig())
	must(err)
	for {
		must(group.Consume(context.Background(), []string{topic}, printer{}))
	}
}
