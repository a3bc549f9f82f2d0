// The warehouse's Go services, with the default settings of sarama and kafka-go. Each prints a line for each message.
//
//	stock scan-sarama|scan-kafkago TOPIC NAME
//	stock group-sarama|group-kafkago TOPIC GROUP
//	stock backfill TOPIC -
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/IBM/sarama"
	"github.com/segmentio/kafka-go"
)

var servers = strings.Split(os.Getenv("KAFKA_SERVERS"), ",")

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func record(partition int, offset int64, key, value []byte) {
	fmt.Printf("%.3f %d %d %q %q\n", float64(time.Now().UnixMilli())/1000, partition, offset, key, value)
}

// scan sends numbered movements of eight articles, and prints those that were acknowledged.
func scan(ctx context.Context, name string, send func(key, value []byte) error) {
	for n := 0; ctx.Err() == nil; n++ {
		key, value := fmt.Appendf(nil, "%s-%d", name, n%8), fmt.Append(nil, n)
		if err := send(key, value); err != nil {
			log.Println(n, err)
		} else {
			record(-1, -1, key, value)
		}
		time.Sleep(100 * time.Millisecond)
	}
}

type handler struct{}

func (handler) Setup(s sarama.ConsumerGroupSession) error { log.Println(s.Claims()); return nil }
func (handler) Cleanup(sarama.ConsumerGroupSession) error { return nil }
func (handler) ConsumeClaim(s sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for m := range claim.Messages() {
		record(int(m.Partition), m.Offset, m.Key, m.Value)
		s.MarkMessage(m, "")
	}
	return nil
}

func main() {
	ctx, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	role, topic, name := os.Args[1], os.Args[2], os.Args[3]
	config := sarama.NewConfig()
	sarama.Logger = log.Default()
	switch role {
	case "scan-sarama":
		config.Producer.Return.Successes = true
		producer := must(sarama.NewSyncProducer(servers, config))
		scan(ctx, name, func(key, value []byte) error {
			_, _, err := producer.SendMessage(&sarama.ProducerMessage{Topic: topic, Key: sarama.ByteEncoder(key), Value: sarama.ByteEncoder(value)})
			return err
		})
	case "scan-kafkago":
		writer := kafka.NewWriter(kafka.WriterConfig{Brokers: servers, Topic: topic, Balancer: &kafka.Hash{}})
		scan(ctx, name, func(key, value []byte) error {
			return writer.WriteMessages(ctx, kafka.Message{Key: key, Value: value})
		})
	case "backfill": // one batch whose newest message is not its last
		old := kafka.Message{Key: []byte("old"), Value: []byte("1"), Time: time.Now().Add(-48 * time.Hour)}
		conn := must(kafka.DialLeader(ctx, "tcp", servers[0], topic, 0))
		must(conn.WriteMessages(kafka.Message{Key: []byte("new"), Value: []byte("1")}, old))
	case "group-sarama":
		config.Consumer.Offsets.Initial = sarama.OffsetOldest
		group := must(sarama.NewConsumerGroup(servers, name, config))
		defer group.Close()
		for ctx.Err() == nil {
			if err := group.Consume(ctx, []string{topic}, handler{}); err != nil {
				log.Println("ERROR", err)
				time.Sleep(time.Second)
			}
		}
	case "group-kafkago":
		reader := kafka.NewReader(kafka.ReaderConfig{Brokers: servers, Topic: topic, GroupID: name, ErrorLogger: log.Default()})
		defer reader.Close()
		for ctx.Err() == nil {
			m, err := reader.FetchMessage(ctx)
			if err == nil {
				record(m.Partition, m.Offset, m.Key, m.Value)
				err = reader.CommitMessages(ctx, m)
			}
			if err != nil {
				log.Println("ERROR", err)
			}
		}
	}
}
