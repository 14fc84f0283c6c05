package boomerang_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http/httptest"
	"os"
	"time"

	"example.com/boomerang"
)

func connect() *boomerang.Client {
	client, err := boomerang.NewClient(boomerang.Config{
		URLs:     []string{os.Getenv("EXAMPLE_URL")},
		Client:   "admin",
		Password: os.Getenv("EXAMPLE_PASSWORD"),
	})
	if err != nil {
		log.Fatal(err)
	}
	return client
}

func ExampleReceiver() {
	const secret = "whsec_ZXhhbXBsZQ=="
	received := make(chan string)
	receiver, err := boomerang.NewReceiver(boomerang.ReceiverConfig{
		Secrets: []string{secret},
		Handler: func(ctx context.Context, delivery *boomerang.Delivery) error {
			received <- string(delivery.Body)
			return nil
		},
	})
	if err != nil {
		log.Fatal(err)
	}
	server := httptest.NewServer(receiver)
	defer server.Close()

	_, err = connect().CreateTask(context.Background(), boomerang.NewTask{
		Payload:  map[string]int{"order": 17},
		Delay:    100 * time.Millisecond,
		Callback: &boomerang.Callback{URL: server.URL, Secret: secret},
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(<-received)
	// Output: {"order":17}
}

func ExampleClient_ListJobs() {
	ctx, client := context.Background(), connect()
	_, err := client.CreateJobs(ctx, []boomerang.NewJob{{Queue: "reports", Name: "weekly"}})
	if err != nil {
		log.Fatal(err)
	}
	for job, err := range client.ListJobs(ctx, &boomerang.ListJobsOptions{Queue: "reports"}) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(job.Name, job.State)
	}
	// Output: weekly queued
}

func ExampleError() {
	_, err := connect().CreateTask(context.Background(), boomerang.NewTask{
		Callback: &boomerang.Callback{URL: "ftp://example.org"},
	})
	var problem *boomerang.Error
	if errors.Is(err, boomerang.ErrInvalidRequest) && errors.As(err, &problem) {
		fmt.Println("invalid field:", problem.Field)
	}
	// Output: invalid field: callback.url
}

func ExampleClient_PutWorkflow() {
	ctx, client := context.Background(), connect()
	_, err := client.PutWorkflow(ctx, "greet", boomerang.WorkflowDefinition{
		Steps: []boomerang.StepDefinition{
			{ID: "pause", Sleep: 10 * time.Millisecond},
			{ID: "name", After: []string{"pause"}, Signal: "name"},
		},
		Output: "hello, {{steps.name.output}}",
	}, nil)
	if err != nil {
		log.Fatal(err)
	}
	created, err := client.CreateRun(ctx, boomerang.NewRun{Workflow: "greet"})
	if err != nil {
		log.Fatal(err)
	}
	signal := boomerang.RunSignal{Payload: "Ada"}
	if err := client.SignalRun(ctx, created.ID, "name", signal); err != nil {
		log.Fatal(err)
	}
	run, err := client.WaitForRun(ctx, created.ID)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(run.Output)
	// Output: hello, Ada
}
