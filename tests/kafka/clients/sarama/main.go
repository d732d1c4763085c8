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
	"sync"
	"time"

	"github.com/IBM/sarama"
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
	config := sarama.NewConfig()
	config.Net.MaxOpenRequests = 1
	config.Producer.Idempotent = true
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Producer.Retry.Max = 100
	config.Producer.Return.Successes = true
	config.Producer.Partitioner = sarama.NewMurmur2Partitioner
	check(config.Producer.Compression.UnmarshalText([]byte(compression)))
	producer, err := sarama.NewSyncProducer(servers, config)
	check(err)
	for first := 0; first < count; first += 10 {
		messages := make([]*sarama.ProducerMessage, 10)
		for index := range messages {
			n := strconv.Itoa(first + index)
			messages[index] = &sarama.ProducerMessage{Topic: topic, Key: sarama.StringEncoder("key " + n),
				Value: sarama.StringEncoder("value " + n), Headers: []sarama.RecordHeader{{Key: []byte("n"), Value: []byte(n)}}}
		}
		check(producer.SendMessages(messages))
	}
	check(producer.Close())
}

// A printer prints records until it has seen enough of them.
type printer struct {
	sync.Mutex
	left int
	stop context.CancelFunc
}

func (*printer) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (*printer) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (p *printer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		headers := map[string]string{}
		for _, each := range message.Headers {
			headers[string(each.Key)] = string(each.Value)
		}
		p.Lock()
		check(json.NewEncoder(os.Stdout).Encode(map[string]any{"partition": message.Partition, "offset": message.Offset,
			"key": string(message.Key), "value": string(message.Value), "headers": headers}))
		session.MarkMessage(message, "")
		if p.left--; p.left == 0 {
			p.stop()
		}
		p.Unlock()
	}
	return nil
}

func read(servers []string, topic, group string, count int) {
	config := sarama.NewConfig()
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.IsolationLevel = sarama.ReadCommitted
	config.Consumer.Group.Session.Timeout = 6 * time.Second
	config.Consumer.Group.Heartbeat.Interval = 500 * time.Millisecond
	member, err := sarama.NewConsumerGroup(servers, group, config)
	check(err)
	running, stop := context.WithCancel(context.Background())
	handler := &printer{left: count, stop: stop}
	for running.Err() == nil {
		check(member.Consume(running, []string{topic}, handler))
	}
	check(member.Close())
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
