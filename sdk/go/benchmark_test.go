package boomerang

import (
	"context"
	"crypto/rand"
	"os"
	"sync/atomic"
	"testing"
	"time"
)

// BenchmarkJobs measures jobs from their creation to their reported completion, with concurrent
// producers. It uses the node in BOOMERANG_URL, or else the one that the tests start.
func BenchmarkJobs(b *testing.B) {
	const concurrency = 256
	config := Config{URLs: []string{nodeURL}, Client: "admin", Password: testPassword}
	if os.Getenv("BOOMERANG_URL") != "" {
		config = ConfigFromEnv()
	}
	client := must(NewClient(config))
	payload := order{"ada", 1700}
	for _, mode := range []struct {
		name    string
		isTyped bool
		steps   int
	}{{"low_level", false, 0}, {"typed", true, 0}, {"three_steps", true, 3}} {
		b.Run(mode.name, func(b *testing.B) {
			ctx, stop := context.WithCancel(b.Context())
			defer stop()
			var created, handled atomic.Int64
			finish := func(o order) (int, error) {
				if handled.Add(1) == int64(b.N) {
					stop()
				}
				return o.Cents, nil
			}
			app := &App{Client: client}
			queue := rand.Text()
			typed := Define(app, "typed", func(ctx context.Context, o order) (int, error) {
				for range mode.steps {
					must(Step(ctx, "step", returning(o.Cents)))
				}
				return finish(o)
			}, &JobOptions{Queue: queue})
			lowLevel := func(_ context.Context, job *Job, _ *Lease) (any, error) {
				var o order
				check(job.Payload.Decode(&o))
				return finish(o)
			}
			go concurrently(concurrency, func(int) error {
				for created.Add(1) <= int64(b.N) {
					if mode.isTyped {
						must(typed.Enqueue(context.Background(), payload, nil))
					} else {
						must(
							client.CreateJob(context.Background(),
								NewJob{Queue: queue, Handler: "low_level", Payload: payload}),
						)
					}
				}
				return nil
			})
			handlers := map[string]Handler{"low_level": lowLevel}
			check(
				app.Run(
					ctx,
					WorkerConfig{
						Handlers:    handlers,
						Concurrency: concurrency,
						PollWait:    50 * time.Millisecond,
					},
				),
			)
			b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "jobs/s")
		})
	}
}
