// client write SERVERS TOPIC COMPRESSION COUNT
// client read SERVERS TOPIC GROUP COUNT
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/segmentio/kafka-go"
)

func main() {
	log.SetFlags(0)
	command, servers, topic, how := os.Args[1], strings.Split(os.Args[2], ","), os.Args[3], os.Args[4]
	count, err := strconv.Atoi(os.Args[5])
	check(err)
	if command == "write" {
		write(servers, topic, how, count)
	} else {
		read(servers, topic, how, count)
	}
}

func write(servers []string, topic, compression string, count int) {
	writer := &kafka.Writer{Addr: kafka.TCP(servers...), Topic: topic, Balancer: kafka.Murmur2Balancer{},
		RequiredAcks: kafka.RequireAll, BatchTimeout: time.Millisecond, MaxAttempts: 100}
	check(writer.Compression.UnmarshalText([]byte(compression)))
	for first := 0; first < count; first += 10 {
		messages := make([]kafka.Message, 10)
		for index := range messages {
			n := strconv.Itoa(first + index)
			messages[index] = kafka.Message{Key: []byte("key " + n), Value: []byte("value " + n),
				Headers: []kafka.Header{{Key: "n", Value: []byte(n)}}}
		}
		check(writer.WriteMessages(context.Background(), messages...))
	}
	check(writer.Close())
}

func read(servers []string, topic, group string, count int) {
	reader := kafka.NewReader(kafka.ReaderConfig{Brokers: servers, Topic: topic, GroupID: group,
		MaxWait: 500 * time.Millisecond, SessionTimeout: 6 * time.Second, HeartbeatInterval: 500 * time.Millisecond})
	output := json.NewEncoder(os.Stdout)
	for count > 0 {
		message, err := reader.ReadMessage(context.Background())
		check(err)
		if string(message.Key) == "\x00\x00\x00\x01" {
			continue // kafka-go returns commit markers as if they were records.
		}
		headers := map[string]string{}
		for _, each := range message.Headers {
			headers[each.Key] = string(each.Value)
		}
		check(output.Encode(map[string]any{"partition": message.Partition, "offset": message.Offset,
			"key": string(message.Key), "value": string(message.Value), "headers": headers}))
		count--
	}
	check(reader.Close())
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
