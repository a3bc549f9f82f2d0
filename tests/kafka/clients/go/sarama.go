package main

import (
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/IBM/sarama"
)

// withSarama runs a command with sarama.
func withSarama(servers []string, words []string) {
	config := sarama.NewConfig()
	config.Producer.Idempotent, config.Net.MaxOpenRequests = true, 1
	config.Producer.RequiredAcks, config.Producer.Return.Successes = sarama.WaitForAll, true
	config.Producer.Retry.Max = 100
	config.Consumer.Retry.Backoff = 100 * time.Millisecond
	switch words[0] {
	case "publish":
		saramaPublish(servers, words[2], config)
	case "read":
		saramaRead(servers, words[2], config)
	case "copy":
		must(config.Producer.Compression.UnmarshalText([]byte(words[3])))
		saramaCopy(servers, words[2], number(words[4]), config)
	default:
		must(errors.New(words[0]))
	}
}

func saramaPublish(servers []string, topic string, config *sarama.Config) {
	config.Producer.Partitioner = sarama.NewManualPartitioner
	producer, err := sarama.NewSyncProducer(servers, config)
	must(err)
	publishSteadily(func(value string) (int64, error) {
		_, offset, err := producer.SendMessage(&sarama.ProducerMessage{Topic: topic, Value: sarama.StringEncoder(value)})
		return offset, err
	})
}

func saramaRead(servers []string, topic string, config *sarama.Config) {
	consumer, err := sarama.NewConsumer(servers, config)
	must(err)
	partition, err := consumer.ConsumePartition(topic, 0, sarama.OffsetOldest)
	must(err)
	readSteadily(func() ([]byte, int64) {
		message := <-partition.Messages()
		return message.Value, message.Offset
	})
}

func saramaCopy(servers []string, topic string, count int, config *sarama.Config) {
	producer, err := sarama.NewSyncProducer(servers, config)
	must(err)
	messages := []*sarama.ProducerMessage{}
	for i := range count {
		key, value := sarama.StringEncoder(fmt.Sprintf("key-%d", i%7)), sarama.StringEncoder("value-"+strconv.Itoa(i))
		messages = append(messages, &sarama.ProducerMessage{Topic: topic, Key: key, Value: value})
	}
	must(producer.SendMessages(messages))
	places, counts := [][]int64{}, map[int32]int{}
	for _, message := range messages {
		places = append(places, []int64{int64(message.Partition), message.Offset})
		counts[message.Partition]++
	}
	consumer, err := sarama.NewConsumer(servers, config)
	must(err)
	found := [][]string{}
	for partition, stored := range counts {
		reader, err := consumer.ConsumePartition(topic, partition, sarama.OffsetOldest)
		must(err)
		for range stored {
			message := <-reader.Messages()
			found = append(found, []string{string(message.Key), string(message.Value)})
		}
	}
	tell(map[string]any{"places": places, "read": found})
}
