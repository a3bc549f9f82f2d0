// Ten vehicles that publish with franz-go until the input ends. Prints each acknowledged position.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(os.Getenv("CORGI_CA_FILE"))))
	client := must(kgo.NewClient(
		kgo.SeedBrokers(strings.Split(os.Getenv("KAFKA_SERVERS"), ",")...),
		kgo.DialTLSConfig(&tls.Config{RootCAs: roots}),
		kgo.SASL(scram.Auth{User: os.Getenv("CORGI_USER"), Pass: os.Getenv("CORGI_PASSWORD")}.AsSha256Mechanism()),
	))
	var over atomic.Bool
	go func() { io.Copy(io.Discard, os.Stdin); over.Store(true) }()
	for number := 1; !over.Load() && number < 5000; number++ {
		for vehicle := range 10 {
			record := kgo.KeyStringRecord(fmt.Sprint("go-", vehicle), fmt.Sprint(number))
			record.Topic = "positions"
			client.Produce(context.Background(), record, func(sent *kgo.Record, err error) {
				must(0, err)
				fmt.Println(string(sent.Key), string(sent.Value))
			})
		}
		time.Sleep(250 * time.Millisecond)
	}
	must(0, client.Flush(context.Background()))
}
