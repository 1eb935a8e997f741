// Processes messages with the Go client of mq9, or with nats.go (see ../../consume.py).
package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"mq9/sdk/go"
)

func consumeMq9(ctx context.Context, url, mailbox, group string, count int) time.Duration {
	client, err := mq9.Connect(url, mq9.ConnectOptions{})
	check(err)
	var started time.Time
	handled := 0
	for message, err := range client.Consume(mailbox, mq9.ConsumeOptions{GroupName: group}).Messages(ctx) {
		check(err)
		if handled == 0 {
			started = time.Now()
		}
		handled++
		if handled == count {
			_, err := message.Ack(ctx)
			check(err)
			break
		}
	}
	return time.Since(started)
}

func consumeJetStream(ctx context.Context, url, stream, group string, count int) time.Duration {
	client, err := nats.Connect(url)
	check(err)
	streams, err := jetstream.New(client)
	check(err)
	config := jetstream.ConsumerConfig{Durable: group, AckPolicy: jetstream.AckExplicitPolicy}
	consumer, err := streams.CreateConsumer(ctx, stream, config)
	check(err)
	messages, err := consumer.Messages()
	check(err)
	var started time.Time
	for handled := 1; ; handled++ {
		message, err := messages.Next()
		check(err)
		if handled == 1 {
			started = time.Now()
		}
		if handled == count {
			check(message.DoubleAck(ctx))
			return time.Since(started)
		}
		check(message.Ack())
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	count, err := strconv.Atoi(os.Args[5])
	check(err)
	consume := consumeJetStream
	if os.Args[2] == "mq9" {
		consume = consumeMq9
	}
	fmt.Println(consume(context.Background(), os.Args[1], os.Args[3], os.Args[4], count).Seconds())
}
