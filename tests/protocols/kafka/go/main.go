// Writes one record with the defaults of kafka-go, and prints the next record of a consumer group.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/segmentio/kafka-go"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	address, topic, text := os.Args[1], os.Args[2], os.Args[3]
	writer := &kafka.Writer{Addr: kafka.TCP(address), Topic: topic}
	check(writer.WriteMessages(context.Background(), kafka.Message{Value: []byte(text)}))
	reader := kafka.NewReader(
		kafka.ReaderConfig{Brokers: []string{address}, Topic: topic, GroupID: "analysts"},
	)
	record, err := reader.ReadMessage(context.Background())
	check(err)
	fmt.Println(record.Offset, string(record.Value))
	check(reader.Close())
}
