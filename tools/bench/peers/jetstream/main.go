// Command jetstream publishes messages to a JetStream stream with three replicas, waits for each
// acknowledgement, and prints the rate as JSON. It mirrors `boomerang-bench register`.
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"flag"
	"log"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const subject = "bench"

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// openStream retries until the cluster has elected its leaders.
func openStream(url string) *jetstream.StreamInfo {
	js := must(jetstream.New(must(nats.Connect(url))))
	config := jetstream.StreamConfig{Name: subject, Storage: jetstream.FileStorage, Replicas: 3}
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(50 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		var info *jetstream.StreamInfo
		stream, err := js.CreateStream(ctx, config)
		if err == nil {
			// The response to CreateStream can have a stale message count.
			info, err = stream.Info(ctx)
		}
		cancel()
		if err == nil && info.Cluster.Leader != "" {
			return info
		}
		if time.Now().After(deadline) {
			log.Fatalf("the stream has no leader after one minute: %v", err)
		}
	}
}

func main() {
	servers := flag.String("servers", "", "comma-separated host:port list; each server's name must be its address")
	messages := flag.Int64("messages", 1000, "number of messages")
	connections := flag.Int("connections", 64, "number of connections")
	inflight := flag.Int("inflight", 1, "messages in flight per connection")
	size := flag.Int("payload", 100, "payload size in bytes")
	flag.Parse()

	first, _, _ := strings.Cut(*servers, ",")
	before := openStream(first)
	// Connecting to the stream's leader saves NATS a hop.
	var publishers []jetstream.JetStream
	for range *connections {
		js := must(jetstream.New(must(nats.Connect(before.Cluster.Leader))))
		for range *inflight {
			publishers = append(publishers, js)
		}
	}

	var claimed atomic.Int64
	var group sync.WaitGroup
	started := time.Now()
	for _, js := range publishers {
		group.Go(func() {
			payload := make([]byte, *size)
			for claimed.Add(1) <= *messages {
				rand.Read(payload)
				must(js.Publish(context.Background(), subject, payload))
			}
		})
	}
	group.Wait()
	seconds := time.Since(started).Seconds()

	if stored := openStream(first).State.Msgs - before.State.Msgs; stored != uint64(*messages) {
		log.Fatalf("the stream stored %d of %d messages", stored, *messages)
	}
	json.NewEncoder(os.Stdout).Encode(map[string]any{"per_second": float64(*messages) / seconds})
}
