// The catalogue's Go services, with the default settings of franz-go. Each prints a line for each change.
//
//	feed write|read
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

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	options := []kgo.Opt{kgo.SeedBrokers(strings.Split(os.Getenv("KAFKA_SERVERS"), ",")...)}
	if os.Args[1] == "read" {
		options = append(options, kgo.ConsumerGroup("franz"), kgo.ConsumeTopics("changes"))
	}
	client, err := kgo.NewClient(options...)
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	for n := 0; ctx.Err() == nil; n++ {
		if os.Args[1] == "read" {
			client.PollFetches(ctx).EachRecord(func(record *kgo.Record) { fmt.Println(string(record.Value)) })
			continue
		}
		key := fmt.Sprint("franz-", n%8)
		value := fmt.Sprintf(`{"sku":"%s","version":%d}`, key, n)
		record := &kgo.Record{Topic: "changes", Key: []byte(key), Value: []byte(value)}
		if err := client.ProduceSync(context.Background(), record).FirstErr(); err != nil {
			log.Println(n, err)
		} else {
			fmt.Println(value)
		}
		time.Sleep(200 * time.Millisecond)
	}
}
