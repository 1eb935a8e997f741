// Two agents in one process, each with a client of its own (see ../../agents.py).
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strconv"
	"sync"

	"mq9/sdk/go"
)

const together = 50

// step gets the number of its loop, and that of the message or the task.
type step func(loop, number int)

// startExchange starts the consumers.
func startExchange(ctx context.Context, sender, receiver *mq9.Client, name string) step {
	var mailboxes [together]string
	var arrived [together]chan string
	for loop := range together {
		mailboxes[loop], arrived[loop] = fmt.Sprintf("%s.%d", name, loop), make(chan string, 1)
		go func() {
			for message, err := range receiver.Consume(mailboxes[loop], mq9.ConsumeOptions{GroupName: "agents"}).Messages(ctx) {
				check(err)
				arrived[loop] <- message.Text()
			}
		}()
	}
	return func(loop, number int) {
		_, err := sender.Send(ctx, mailboxes[loop], strconv.Itoa(number), mq9.SendOptions{})
		check(err)
		received, err := strconv.Atoi(<-arrived[loop])
		check(err)
		expect(received, number)
	}
}

// startTask starts the worker.
func startTask(ctx context.Context, caller, worker *mq9.Client, name string) step {
	mailbox := name + ".0"
	double := func(_ context.Context, task *mq9.RunningTask) (any, error) {
		var number int
		err := task.Message.Decode(&number)
		return 2 * number, err
	}
	worker.Work(mailbox, double, mq9.ConsumeOptions{Concurrency: together})
	return func(_, number int) {
		task, err := caller.Submit(ctx, mailbox, strconv.Itoa(number), mq9.SendOptions{})
		check(err)
		var result int
		check(task.Result(ctx, &result))
		expect(result, 2*number)
	}
}

func expect(got, wanted int) {
	if got != wanted {
		panic(fmt.Sprintf("got %d instead of %d", got, wanted))
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	url, work, name := os.Args[1], os.Args[2], os.Args[3]
	count, err := strconv.Atoi(os.Args[4])
	check(err)
	first, err := mq9.Connect(url, mq9.ConnectOptions{})
	check(err)
	defer first.Close()
	second, err := mq9.Connect(url, mq9.ConnectOptions{})
	check(err)
	defer second.Close()
	start := startTask
	if work == "exchange" {
		start = startExchange
	}
	step := start(context.Background(), first, second, name)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var loops sync.WaitGroup
		for loop := range together {
			loops.Add(1)
			go func() {
				defer loops.Done()
				for number := loop; number < count; number += together {
					step(loop, number)
				}
			}()
		}
		loops.Wait()
		fmt.Println("done")
	}
}
