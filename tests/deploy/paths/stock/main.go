// Like sender.py, with nats.go.
package main

import (
	"bufio"
	"bytes"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/nats-io/nats.go"
)

func main() {
	path, url, box := os.Args[1], os.Args[2], os.Args[3]
	options := []nats.Option{
		nats.MaxReconnects(-1),
		nats.ReconnectWait(time.Second / 4),
		nats.PingInterval(2 * time.Second),
	}
	if path != "direct" {
		options = append(options, nats.IgnoreDiscoveredServers())
	}
	if path == "tls" {
		options = append(options, nats.TLSHandshakeFirst())
	}
	connection, err := nats.Connect(url, options...)
	if err != nil {
		log.Fatal(err)
	}
	defer connection.Close()
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		message := &nats.Msg{
			Subject: "$mq9.AI.MSG.SEND." + box,
			Data:    lines.Bytes(),
			Header:  nats.Header{"mq9-msg-id": {lines.Text()}},
		}
		reply, err := connection.RequestMsg(message, time.Second/2)
		fmt.Println(err == nil && bytes.HasPrefix(reply.Data, []byte(`{"error":""`)))
	}
}
