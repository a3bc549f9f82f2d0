package main

import (
	"errors"
	"time"

	"github.com/segmentio/kafka-go"
)

// withKafkaGo runs a command with kafka-go.
func withKafkaGo(servers []string, words []string) {
	switch words[0] {
	case "publish":
		kafkaGoPublish(servers, words[2])
	case "read":
		kafkaGoRead(servers, words[2])
	default:
		must(errors.New(words[0]))
	}
}

func kafkaGoPublish(servers []string, topic string) {
	var offset int64
	writer := &kafka.Writer{
		Addr: kafka.TCP(servers...), Topic: topic, RequiredAcks: kafka.RequireAll, BatchSize: 1, MaxAttempts: 100,
		Balancer:   kafka.BalancerFunc(func(kafka.Message, ...int) int { return 0 }),
		Transport:  &kafka.Transport{MetadataTTL: 500 * time.Millisecond},
		Completion: func(messages []kafka.Message, _ error) { offset = messages[0].Offset },
	}
	publishSteadily(func(value string) (int64, error) {
		err := writer.WriteMessages(background, kafka.Message{Value: []byte(value)})
		return offset, err
	})
}

func kafkaGoRead(servers []string, topic string) {
	reader := kafka.NewReader(kafka.ReaderConfig{Brokers: servers, Topic: topic})
	readSteadily(func() ([]byte, int64) {
		message, err := reader.ReadMessage(background)
		must(err)
		return message.Value, message.Offset
	})
}
