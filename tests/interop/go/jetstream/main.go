// Uses a bucket, an object store and a pull consumer with the official Go client. Prints what it reads.
//
//	jetstream URL NAME
package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func bucket(ctx context.Context, js jetstream.JetStream, name string) {
	kv := must(js.CreateKeyValue(ctx, jetstream.KeyValueConfig{Bucket: name, History: 5}))
	first := must(kv.Create(ctx, "plan", []byte("one")))
	watcher := must(kv.WatchAll(ctx))
	watched := func() {
		entry := <-watcher.Updates()
		if entry == nil { // the end of the values that existed before
			entry = <-watcher.Updates()
		}
		fmt.Println("watch", entry.Key(), entry.Revision(), string(entry.Value()))
	}
	watched()
	must(kv.Update(ctx, "plan", []byte("two"), first))
	watched()
	var refusal *jetstream.APIError
	if _, err := kv.Update(ctx, "plan", []byte("late"), first); errors.As(err, &refusal) {
		fmt.Println("refused", int(refusal.ErrorCode))
	}
	fmt.Println("get", string(must(kv.Get(ctx, "plan")).Value()))
	check(watcher.Stop())
}

func object(ctx context.Context, js jetstream.JetStream, name string) {
	store := must(js.CreateObjectStore(ctx, jetstream.ObjectStoreConfig{Bucket: name}))
	data := bytes.Repeat([]byte("0123456789"), 300_000)
	must(store.PutBytes(ctx, "file", data))
	fmt.Println("object", bytes.Equal(must(store.GetBytes(ctx, "file")), data))
}

func pull(ctx context.Context, js jetstream.JetStream, name string) {
	stream := must(
		js.CreateStream(ctx, jetstream.StreamConfig{Name: name, Subjects: []string{name + ".*"}}),
	)
	for _, text := range []string{"a", "b"} {
		must(js.Publish(ctx, name+"."+text, []byte(text)))
	}
	consumer := must(stream.CreateConsumer(ctx, jetstream.ConsumerConfig{Durable: "workers"}))
	for message := range must(consumer.Fetch(2)).Messages() {
		fmt.Println("pull", string(message.Data()), must(message.Metadata()).NumPending)
		check(message.DoubleAck(ctx))
	}
	fmt.Println("acknowledged", must(consumer.Info(ctx)).AckFloor.Stream)
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	nc := must(nats.Connect(os.Args[1], nats.Timeout(30*time.Second)))
	defer nc.Close()
	js := must(jetstream.New(nc))
	bucket(ctx, js, os.Args[2])
	object(ctx, js, os.Args[2])
	pull(ctx, js, os.Args[2])
}
