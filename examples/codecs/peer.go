// Runs a worker for a queue, and the commands of demo.py, which arrive as lines of JSON.
package main

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"strings"

	"example.com/boomerang"
	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
)

type Page struct {
	Text  string `json:"text"`
	Times int    `json:"times"`
}

type Order struct {
	ID         string `json:"id"`
	Value      any    `json:"value"`
	Pages      []Page `json:"pages"`
	ChildQueue string `json:"child_queue"`
}

type Command struct {
	Op, Target string
	Value      json.RawMessage
}

var (
	app    = &boomerang.App{}
	codecs = map[string]boomerang.Codec{}
	resume = boomerang.DefineSignal[any]("resume")
	repeat = boomerang.Define(app, "repeat", repeatText, nil)
	relay  = boomerang.Define(app, "relay", relayOrder, nil)
)

func repeatText(_ context.Context, page Page) (string, error) {
	return strings.Repeat(page.Text, page.Times), nil
}

func relayOrder(ctx context.Context, order Order) (map[string]any, error) {
	step, err := boomerang.Step(ctx, "keep", func(context.Context) ([]any, error) {
		return []any{"go", order.Value}, nil
	})
	if err != nil {
		return nil, err
	}
	signal, _, err := boomerang.Wait(ctx, resume, 0)
	if err != nil {
		return nil, err
	}
	options := &boomerang.CallOptions{Job: boomerang.JobOptions{Queue: order.ChildQueue}}
	pages, err := boomerang.CallAll(ctx, repeat, order.Pages, options)
	if err != nil {
		return nil, err
	}
	digest := fmt.Sprintf("%x", sha256.Sum256([]byte(strings.Join(pages, ""))))
	return map[string]any{"step": step, "signal": signal, "first": pages[0], "digest": digest}, nil
}

func execute(ctx context.Context, command Command) (any, error) {
	switch command.Op {
	case "encode":
		return codecs[command.Target].Encode(ctx, command.Value)
	case "decode":
		return codecs[command.Target].Decode(ctx, command.Value)
	case "enqueue":
		var order Order
		check(json.Unmarshal(command.Value, &order))
		options := &boomerang.JobOptions{Queue: command.Target, IdempotencyKey: order.ID}
		job, err := relay.Enqueue(ctx, order, options)
		if err != nil {
			return nil, err
		}
		return job.ID, nil
	case "signal":
		var payload any
		check(json.Unmarshal(command.Value, &payload))
		return nil, resume.Send(ctx, relay.Handle(command.Target), payload)
	default:
		return relay.Handle(command.Target).Result(ctx)
	}
}

func newS3Client() *s3.Client {
	// An application would call config.LoadDefaultConfig, which takes longer to compile.
	credentials := func(context.Context) (aws.Credentials, error) {
		return aws.Credentials{
			AccessKeyID:     os.Getenv("AWS_ACCESS_KEY_ID"),
			SecretAccessKey: os.Getenv("AWS_SECRET_ACCESS_KEY"),
		}, nil
	}
	return s3.New(s3.Options{
		BaseEndpoint: aws.String(os.Getenv("AWS_ENDPOINT_URL")),
		Region:       os.Getenv("AWS_REGION"),
		Credentials:  aws.CredentialsProviderFunc(credentials),
		UsePathStyle: true,
	})
}

func readKeys() map[string][32]byte {
	var hexKeys map[string]string
	check(json.Unmarshal([]byte(os.Getenv("CODEC_KEYS")), &hexKeys))
	keys := map[string][32]byte{}
	for id, text := range hexKeys {
		key, err := hex.DecodeString(text)
		check(err)
		keys[id] = [32]byte(key)
	}
	return keys
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	codecs["store"] = ObjectStore{S3: newS3Client(), Bucket: "example"}
	codecs["encryption"] = Encryption{Keys: readKeys(), Current: os.Args[2]}
	codecs["both"] = Chain{codecs["encryption"], codecs["store"]}
	app.Codec = codecs["both"]

	ctx, stop := context.WithCancel(context.Background())
	go func() {
		defer stop()
		commands := json.NewDecoder(os.Stdin)
		replies := json.NewEncoder(os.Stdout)
		for commands.More() {
			var command Command
			check(commands.Decode(&command))
			if value, err := execute(ctx, command); err != nil {
				check(replies.Encode(map[string]any{"error": err.Error()}))
			} else {
				check(replies.Encode(map[string]any{"value": value}))
			}
		}
	}()
	check(app.Run(ctx, boomerang.WorkerConfig{Queues: []string{os.Args[1]}, Concurrency: 8}))
}
