// Runs the scenario described in tests/faktory/run with the Go module faktory_worker_go.
package main

import (
	"context"
	"errors"
	"log"
	"time"

	faktory "github.com/contribsys/faktory/client"
	worker "github.com/contribsys/faktory_worker_go"
)

func must(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func job(word string) *faktory.Job {
	created := faktory.NewJob("Check", word)
	created.Queue, created.Retry = "go", new(int)
	return created
}

func main() {
	client, err := faktory.Open()
	must(err)
	later, due := job("later"), time.Now().Add(time.Second)
	later.At = due.UTC().Format(time.RFC3339Nano)
	must(client.Push(later))
	must(client.Push(job("fail")))
	rejected, err := client.PushBulk([]*faktory.Job{job("one"), job("twö")})
	must(err)
	if len(rejected) > 0 {
		log.Fatal("rejected: ", rejected)
	}

	manager := worker.NewManager()
	manager.Concurrency = 1
	manager.ProcessStrictPriorityQueues("go")
	manager.Register("Check", func(_ context.Context, args ...any) error {
		if args[0] == "one" || args[0] == "twö" || args[0] == "later" && time.Until(due) < 50*time.Millisecond {
			return nil
		}
		return errors.New("intentional failure, or a scheduled job ran early")
	})
	total := func(name string) float64 {
		info, err := client.Info()
		must(err)
		return info["faktory"].(map[string]any)["total_"+name].(float64)
	}
	ctx, stop := context.WithCancel(context.Background())
	go func() {
		defer stop()
		for total("processed") < 4 {
			time.Sleep(100 * time.Millisecond)
		}
	}()
	must(manager.RunWithContext(ctx))
	if processed, failures := total("processed"), total("failures"); processed != 4 || failures != 1 {
		log.Fatalf("got %v processed and %v failures, want 4 and 1", processed, failures)
	}
	must(client.Flush())
}
