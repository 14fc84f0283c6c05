// Uses the client that tests/clients/run generates. The argument is the URL of a node.
package main

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"os"
	"time"

	"check/boomerang"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func expect(ok bool, expectation string, body []byte) {
	if !ok {
		log.Fatalf("%s, but the response is %s", expectation, body)
	}
}

func main() {
	ctx := context.Background()
	client := must(boomerang.NewClientWithResponses(os.Args[1], boomerang.WithRequestEditorFn(
		func(_ context.Context, request *http.Request) error {
			request.SetBasicAuth("admin", os.Getenv("PASSWORD"))
			return nil
		})))

	due := time.Now().Add(time.Hour).Truncate(time.Second)
	callback := &boomerang.Callback{Url: new("http://127.0.0.1:9000/due")}
	created := must(client.CreateTaskWithResponse(ctx, nil, boomerang.NewTask{
		Key: new("go/17"), Due: &due, Payload: map[string]any{"order": 17}, Callback: callback,
	}))
	expect(created.JSON201 != nil && created.JSON201.Due.Equal(due), "the task should be created", created.Body)
	id := created.JSON201.Id

	updated := must(client.UpdateTaskWithResponse(ctx, id, nil, boomerang.TaskUpdate{Delay: new("2h")}))
	expect(updated.JSON200 != nil, "the task should be postponed", updated.Body)
	read := must(client.GetTaskWithResponse(ctx, "key:go/17", nil))
	task := read.JSON200
	expect(task != nil && task.Id == id && task.State == boomerang.TaskStateScheduled && task.Due.After(due),
		"the task should be found by its key", read.Body)
	expect(fmt.Sprint(task.Payload) == "map[order:17]", "the update should keep the payload", read.Body)

	batch := must(client.CreateTasksWithResponse(ctx, nil, boomerang.NewTasks{Tasks: []boomerang.NewTask{
		{Key: new("go/17"), OnConflict: new(boomerang.OnConflict("reject")), Callback: callback},
	}}))
	expect(batch.JSON200 != nil && must(batch.JSON200.Results[0].AsTaskBatchItem1()).Problem.Code == "conflict",
		"the batch should reject a key that is in use", batch.Body)

	submitted := must(client.CreateJobWithResponse(ctx, nil, boomerang.NewJob{Handler: new("send")}))
	expect(submitted.JSON201 != nil, "the job should be created", submitted.Body)
	job := must(client.GetJobWithResponse(ctx, submitted.JSON201.Id, nil))
	expect(job.JSON200 != nil && job.JSON200.Queue == "default", "the job should be found", job.Body)

	missing := must(client.GetTaskWithResponse(ctx, "key:missing", nil))
	problem := missing.ApplicationproblemJSON404
	expect(problem != nil && problem.Code == "not_found", "an unknown key should be an error", missing.Body)
	fmt.Println("The Go client created and read task", id)
}
