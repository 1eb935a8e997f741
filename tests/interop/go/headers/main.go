// Prints the headers that nats.go reads. test_headers.py describes the arguments.
package main

import (
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/nats-io/nats.go"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	connection, err := nats.Connect(os.Args[1])
	check(err)
	defer connection.Close()
	for words := os.Args[2:]; len(words) > 0; words = words[3:] {
		subject, body := words[0], words[1]
		count, err := strconv.Atoi(words[2])
		check(err)
		source := subject
		if body != "" {
			source = nats.NewInbox()
		}
		subscription, err := connection.SubscribeSync(source)
		check(err)
		if body != "" {
			check(connection.PublishRequest(subject, source, []byte(body)))
		}
		for range count {
			message, err := subscription.NextMsg(time.Minute)
			check(err)
			for name, values := range message.Header {
				fmt.Printf("%s\t%s\t%s\n", message.Data, name, values[0])
			}
		}
	}
}
