// client write SERVERS TOPIC COMPRESSION COUNT
// client read SERVERS TOPIC GROUP COUNT
// client copy SERVERS TOPIC TARGET COUNT
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

type row struct {
	Partition int32             `json:"partition"`
	Offset    int64             `json:"offset"`
	Key       string            `json:"key"`
	Value     string            `json:"value"`
	Headers   map[string]string `json:"headers"`
}

func main() {
	log.SetFlags(0)
	command, servers, topic, how := os.Args[1], kgo.SeedBrokers(strings.Split(os.Args[2], ",")...), os.Args[3], os.Args[4]
	count, err := strconv.Atoi(os.Args[5])
	check(err)
	if command == "write" {
		write(servers, topic, how, count)
	} else if command == "copy" {
		transact(servers, topic, how, count)
	} else {
		read(servers, topic, how, count)
	}
}

func write(servers kgo.Opt, topic, compression string, count int) {
	codec := map[string]kgo.CompressionCodec{
		"none": kgo.NoCompression(), "gzip": kgo.GzipCompression(), "snappy": kgo.SnappyCompression(),
		"lz4": kgo.Lz4Compression(), "zstd": kgo.ZstdCompression(),
	}[compression]
	client, err := kgo.NewClient(servers, kgo.DefaultProduceTopic(topic), kgo.ProducerBatchCompression(codec))
	check(err)
	defer client.Close()
	for first := 0; first < count; first += 10 {
		records := make([]*kgo.Record, 10)
		for index := range records {
			n := strconv.Itoa(first + index)
			records[index] = kgo.KeyStringRecord("key "+n, "value "+n)
			records[index].Headers = []kgo.RecordHeader{{Key: "n", Value: []byte(n)}}
		}
		check(client.ProduceSync(context.Background(), records...).FirstErr())
	}
}

func read(servers kgo.Opt, topic, group string, count int) {
	client, err := kgo.NewClient(servers, kgo.ConsumeTopics(topic), kgo.ConsumerGroup(group),
		kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()), kgo.DisableAutoCommit(),
		kgo.SessionTimeout(6*time.Second), kgo.HeartbeatInterval(500*time.Millisecond))
	check(err)
	defer client.Close()
	output := json.NewEncoder(os.Stdout)
	for count > 0 {
		fetches := client.PollFetches(context.Background())
		check(fetches.Err())
		fetches.EachRecord(func(record *kgo.Record) {
			headers := map[string]string{}
			for _, each := range record.Headers {
				headers[each.Key] = string(each.Value)
			}
			check(output.Encode(row{record.Partition, record.Offset, string(record.Key), string(record.Value), headers}))
			count--
		})
	}
	check(client.CommitUncommittedOffsets(context.Background()))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// Copy so many records exactly once: each transaction has some of them, and the offsets after them.
func transact(servers kgo.Opt, topic, target string, count int) {
	session, err := kgo.NewGroupTransactSession(servers, kgo.ConsumeTopics(topic), kgo.ConsumerGroup(target),
		kgo.TransactionalID(target), kgo.DefaultProduceTopic(target), kgo.RequireStableFetchOffsets(),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()),
		kgo.SessionTimeout(6*time.Second), kgo.HeartbeatInterval(500*time.Millisecond))
	check(err)
	defer session.Close()
	for count > 0 {
		records := session.PollRecords(context.Background(), 50).Records()
		if len(records) == 0 {
			continue
		}
		check(session.Begin())
		promise := kgo.AbortingFirstErrPromise(session.Client())
		for _, each := range records {
			session.Produce(context.Background(), kgo.KeySliceRecord(each.Key, each.Value), promise.Promise())
		}
		committed, err := session.End(context.Background(), promise.Err() == nil)
		// franz-go stops looking for the coordinator if it dials the dead broker twice in a row, by its id and
		// as a seed. It has then aborted the transaction and rewound, so the loop can repeat these records.
		if err != nil && strings.HasPrefix(err.Error(), "unable to commit transaction offsets: unable to dial") {
			log.Print(err)
			continue
		}
		check(err)
		if committed {
			count -= len(records)
		}
	}
}
