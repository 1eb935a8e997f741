// The usual patterns with the Go client. test_patterns.py describes the arguments and the output.
package main

import (
	"bytes"
	"fmt"
	"os"

	amqp "github.com/rabbitmq/amqp091-go"
)

var (
	sender   = must(amqp.Dial(os.Args[1]))
	receiver = must(amqp.Dial(os.Args[2]))
	name     = os.Args[3]
	out      = must(sender.Channel())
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

func declare(suffix string, durable bool) string {
	return must(out.QueueDeclare(name+suffix, durable, false, false, false, nil)).Name
}

func temporary(channel *amqp.Channel) string {
	return must(channel.QueueDeclare("", false, false, true, false, nil)).Name
}

func consume(channel *amqp.Channel, queue string, noAck bool) <-chan amqp.Delivery {
	return must(channel.Consume(queue, "", noAck, false, false, false, nil))
}

func text(body string) amqp.Publishing {
	return amqp.Publishing{
		ContentType:  "text/plain",
		DeliveryMode: amqp.Persistent,
		Body:         []byte(body),
	}
}

func hello() {
	queue := declare("_hello", false)
	check(out.Publish("", queue, false, false, text("world")))
	fmt.Println("hello", string((<-consume(must(receiver.Channel()), queue, true)).Body))
}

func work() {
	queue := declare("_work", true)
	for _, body := range "123" {
		check(out.Publish("", queue, false, false, text(string(body))))
	}
	stuck, busy := must(receiver.Channel()), must(receiver.Channel())
	check(stuck.Qos(1, 0, false))
	check(busy.Qos(1, 0, false))
	<-consume(stuck, queue, false)
	inbox := consume(busy, queue, false)
	for number := range 3 {
		if number == 2 {
			check(stuck.Close())
		}
		job := <-inbox
		check(job.Ack(false))
		fmt.Println("work", string(job.Body), job.Redelivered)
	}
}

func route(kind string, subscribers ...[]string) {
	exchange, channel := name+"_"+kind, must(receiver.Channel())
	check(out.ExchangeDeclare(exchange, kind, true, false, false, false, nil))
	var inboxes []<-chan amqp.Delivery
	for _, keys := range subscribers {
		queue := temporary(channel)
		for _, key := range append(keys, "end") {
			check(channel.QueueBind(queue, key, exchange, false, nil))
		}
		inboxes = append(inboxes, consume(channel, queue, true))
	}
	for _, key := range []string{"eu", "eu.paid", "us.paid", "us.paid.late", "end"} {
		check(out.Publish(exchange, key, false, false, text("order")))
	}
	for _, inbox := range inboxes {
		line := kind
		for message := range inbox {
			if message.RoutingKey == "end" {
				break
			}
			line += " " + message.RoutingKey
		}
		fmt.Println(line)
	}
}

func rpc(replyTo string) {
	queue, server, replies := declare(
		"_rpc",
		false,
	), must(
		receiver.Channel(),
	), consume(
		out,
		replyTo,
		true,
	)
	check(
		out.Publish(
			"",
			queue,
			false,
			false,
			amqp.Publishing{ReplyTo: replyTo, CorrelationId: "7", Body: []byte("ping")},
		),
	)
	asked := <-consume(server, queue, false)
	answer := amqp.Publishing{CorrelationId: asked.CorrelationId, Body: bytes.ToUpper(asked.Body)}
	check(server.Publish("", asked.ReplyTo, false, false, answer))
	check(asked.Ack(false))
	check(server.Close())
	reply := <-replies
	fmt.Println("rpc", reply.CorrelationId, string(reply.Body))
}

func confirms() {
	queue := declare("_confirms", true)
	check(out.Confirm(false))
	confirmed, returned := out.NotifyPublish(
		make(chan amqp.Confirmation, 100),
	), out.NotifyReturn(
		make(chan amqp.Return, 1),
	)
	for range 100 {
		check(out.Publish("", queue, false, false, text("order")))
	}
	for range 100 {
		if !(<-confirmed).Ack {
			panic("the server has refused a message")
		}
	}
	fmt.Println("confirmed", must(out.QueueDelete(queue, false, false, false)))
	check(out.Publish("", queue, true, false, text("order")))
	fmt.Println("returned", (<-returned).ReplyCode)
}

func main() {
	hello()
	work()
	route("fanout", nil, nil)
	route("direct", []string{"eu"}, []string{"eu", "us.paid"})
	route("topic", []string{"*.paid", "eu.#"}, []string{"#.late"})
	rpc(temporary(out))
	rpc("amq.rabbitmq.reply-to")
	confirms()
	check(sender.Close())
	check(receiver.Close())
}
