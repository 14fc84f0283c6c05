// Command publish stores 1 KB payloads on three replicas, with Boomerang's Go SDK or in a NATS
// JetStream stream, and prints the rate as JSON. Concurrent callers share one client, and each waits
// for its acknowledgement before its next call. With --rate, calls start on a schedule instead, and
// the result is their median duration. With --duration, they go on for that long, and the result is
// their number. Both systems deduplicate every call.
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"flag"
	"log"
	"log/slog"
	"math"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"example.com/boomerang"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const payloadBytes = 1024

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

// publisher stores a payload, and returns once it is durable. Each call has a different number.
type publisher func(number int64, payload []byte)

func natsPublisher(servers []string) publisher {
	// Connecting to the stream's leader saves NATS a hop.
	js := must(jetstream.New(must(nats.Connect(openStream(servers[0]).Cluster.Leader))))
	return func(_ int64, payload []byte) {
		must(js.Publish(context.Background(), subject, payload, jetstream.WithMsgID(rand.Text())))
	}
}

// startWorker returns a channel with `backlog` values, which gets another for each job that has run.
func startWorker(client *boomerang.Client, concurrency, backlog int) <-chan struct{} {
	finished := make(chan struct{}, 1<<30)
	for range backlog {
		finished <- struct{}{}
	}
	handle := func(context.Context, *boomerang.Job, *boomerang.Lease) (any, error) {
		finished <- struct{}{}
		return nil, nil
	}
	config := boomerang.WorkerConfig{Queues: []string{subject}, Concurrency: concurrency, Handlers: map[string]boomerang.Handler{subject: handle}}
	go must(boomerang.NewWorker(client, config)).Run(context.Background())
	return finished
}

func boomerangPublisher(urls []string, kind string, callers int) publisher {
	// A saturated node rejects some calls, and the SDK would log each retry.
	logger := slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError}))
	client := must(boomerang.NewClient(boomerang.Config{URLs: urls, Client: "admin", Password: "bench", Logger: logger}))
	var finished <-chan struct{}
	if kind == "queue" {
		finished = startWorker(client, callers, 8*callers)
	}
	return func(number int64, payload []byte) {
		if kind == "queue" {
			// The cluster has a constant number of unfinished jobs, whichever process runs them.
			<-finished
		}
		if kind == "jobs" || kind == "queue" {
			must(client.CreateJob(context.Background(), boomerang.NewJob{Queue: subject, Handler: subject, Payload: payload}))
			return
		}
		callback := boomerang.Callback{URL: "https://shop.example.com/hooks/orders"}
		task := boomerang.NewTask{Payload: payload, Delay: time.Hour, Callback: &callback}
		if kind == "orders" {
			id := strconv.FormatInt(number, 10)
			callback.URL += "/" + id
			task.Key = "order-" + id
			task.Name = "order-" + id
			task.Labels = map[string]string{
				"customer": strconv.FormatInt(number%1000, 10),
				"region":   "r" + strconv.FormatInt(number%4, 10),
			}
		}
		must(client.CreateTask(context.Background(), task))
	}
}

// publishRange publishes the numbers above `after`, up to and including `last`.
func publishRange(publish publisher, after, last int64, callers int) {
	var next atomic.Int64
	next.Store(after)
	var group sync.WaitGroup
	for range callers {
		group.Go(func() {
			payload := make([]byte, payloadBytes)
			for number := next.Add(1); number <= last; number = next.Add(1) {
				rand.Read(payload)
				publish(number, payload)
			}
		})
	}
	group.Wait()
}

// publishFor returns the number of calls that end within `duration`, after a warm-up of half as long.
func publishFor(publish publisher, duration time.Duration, callers int) int64 {
	var ended atomic.Int64
	count := func(number int64, payload []byte) {
		publish(number, payload)
		ended.Add(1)
	}
	go publishRange(count, 0, math.MaxInt64, callers)
	time.Sleep(duration / 2)
	before := ended.Load()
	time.Sleep(duration)
	return ended.Load() - before
}

// publishSteadily starts `rate` calls per second, and returns their median duration.
func publishSteadily(publish publisher, after, last int64, rate int) time.Duration {
	durations := make([]time.Duration, last-after)
	var group sync.WaitGroup
	started := time.Now()
	for index := range durations {
		time.Sleep(time.Until(started.Add(time.Duration(index) * time.Second / time.Duration(rate))))
		group.Go(func() {
			payload := make([]byte, payloadBytes)
			rand.Read(payload)
			sent := time.Now()
			publish(after+1+int64(index), payload)
			durations[index] = time.Since(sent)
		})
	}
	group.Wait()
	slices.Sort(durations)
	return durations[len(durations)/2]
}

// serverCPUTime adds up the CPU time of the processes in $SERVER_PIDS and their finished children.
func serverCPUTime() (total time.Duration) {
	const tick = 10 * time.Millisecond
	for pid := range strings.FieldsSeq(os.Getenv("SERVER_PIDS")) {
		stat := string(must(os.ReadFile("/proc/" + pid + "/stat")))
		for _, ticks := range strings.Fields(stat[strings.LastIndex(stat, ")"):])[12:16] {
			total += time.Duration(must(strconv.Atoi(ticks))) * tick
		}
	}
	return total
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	syscall.Getrusage(syscall.RUSAGE_SELF, &usage)
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func main() {
	kind := flag.String("kind", "", "what to store: tasks, orders, jobs or queue (jobs that also run) in Boomerang, or messages in NATS")
	list := flag.String("servers", "", "comma-separated URLs of Boomerang nodes, or addresses of NATS servers that are named after them")
	warmUp := flag.Int64("warm-up", 0, "number of calls before the measurement")
	count := flag.Int64("count", 1000, "number of measured calls")
	callers := flag.Int("callers", 64, "number of concurrent calls")
	rate := flag.Int("rate", 0, "calls per second, instead of as many as possible")
	duration := flag.Duration("duration", 0, "how long to measure, instead of --count calls")
	flag.Parse()

	servers := strings.Split(*list, ",")
	var publish publisher
	switch *kind {
	case "tasks", "orders", "jobs", "queue":
		publish = boomerangPublisher(servers, *kind, *callers)
	case "messages":
		publish = natsPublisher(servers)
	default:
		log.Fatal("--kind must be tasks, orders, jobs, queue or messages")
	}
	if *duration > 0 {
		json.NewEncoder(os.Stdout).Encode(map[string]any{"count": publishFor(publish, *duration, *callers)})
		return
	}

	total := *warmUp + *count
	publishRange(publish, 0, *warmUp, *callers)
	started := time.Now()
	cpuBefore, serverCPUBefore := cpuTime(), serverCPUTime()
	var value float64
	if *rate > 0 {
		value = publishSteadily(publish, *warmUp, total, *rate).Seconds() * 1000
	} else {
		publishRange(publish, *warmUp, total, *callers)
		value = float64(*count) / time.Since(started).Seconds()
	}
	seconds := time.Since(started).Seconds()
	cpu, serverCPU := cpuTime()-cpuBefore, serverCPUTime()-serverCPUBefore

	// run.py checks Boomerang's count.
	if *kind == "messages" {
		if stored := openStream(servers[0]).State.Msgs; stored != uint64(total) {
			log.Fatalf("the stream stored %d of %d messages", stored, total)
		}
	}
	json.NewEncoder(os.Stdout).Encode(map[string]any{
		"value":         value,
		"count":         *count,
		"seconds":       seconds,
		"client_cpu_us": float64(cpu.Microseconds()) / float64(*count),
		"server_cpu_us": float64(serverCPU.Microseconds()) / float64(*count),
	})
}
