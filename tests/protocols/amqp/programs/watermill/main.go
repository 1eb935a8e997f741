// A subscriber of Watermill returns a message once. The publisher uses transactions.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
)

const topic = "watermill.orders"

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func config(url string) amqp.Config {
	config := amqp.NewDurablePubSubConfig(url, amqp.GenerateQueueNameTopicNameWithSuffix("billing"))
	config.Publish.Transactional = true
	return config
}

func main() {
	subscriber := must(amqp.NewSubscriber(config(os.Args[2]), watermill.NopLogger{}))
	messages := must(subscriber.Subscribe(context.Background(), topic))
	publisher := must(amqp.NewPublisher(config(os.Args[1]), watermill.NopLogger{}))
	must(
		0,
		publisher.Publish(
			topic,
			message.NewMessage("first", nil),
			message.NewMessage("second", nil),
		),
	)
	for attempt := range 3 {
		next := <-messages
		fmt.Println(next.UUID)
		if attempt == 0 {
			next.Nack()
		} else {
			next.Ack()
		}
	}
}
