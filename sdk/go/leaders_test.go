package boomerang

import (
	"fmt"
	"io"
	"net/http"
	"regexp"
	"testing"
	"time"
)

var forwardedMetric = regexp.MustCompile(`(?m)^boomerang_requests_forwarded_total \d+`)

func TestBatchesGoToTheirLeaders(t *testing.T) {
	cluster := startCluster(3)
	defer cluster.stop()
	client := newClient(t, Config{URLs: cluster.urls})
	must(client.PutQueue(t.Context(), "q", QueueSettings{Partitions: 7}))
	forwarded := func() (counts []string) {
		for _, url := range cluster.urls {
			response := must(http.Get(url + "/metrics"))
			counts = append(counts, string(forwardedMetric.Find(must(io.ReadAll(response.Body)))))
			response.Body.Close()
		}
		return counts
	}
	contains(t, forwarded()[0], "forwarded")
	callback := &Callback{URL: "http://127.0.0.1:1"}
	// Leaders can move at any time, so only one round has to be free of forwarding.
	for round, deadline := 0, time.Now().Add(testTimeout); ; round++ {
		before := forwarded()
		for slot := 0; slot < slotCount; slot += 300 {
			key := fmt.Sprintf("~%d~%d", slot, round)
			task := NewTask{Delay: time.Hour, Callback: callback, IdempotencyKey: key}
			check(must(client.CreateTasks(t.Context(), []NewTask{task}))[0].Err)
			job := NewJob{Queue: "q", IdempotencyKey: key}
			check(must(client.CreateJobs(t.Context(), []NewJob{job}))[0].Err)
		}
		if fmt.Sprint(forwarded()) == fmt.Sprint(before) {
			break
		}
		if time.Now().After(deadline) {
			t.Fatal("batches are still forwarded")
		}
	}

	check(cluster.run("kill 3"))
	for slot := 0; slot < slotCount; slot += 300 {
		job := NewJob{Queue: "q", IdempotencyKey: fmt.Sprintf("~%d~last", slot)}
		check(must(client.CreateJobs(t.Context(), []NewJob{job}))[0].Err)
	}
}
