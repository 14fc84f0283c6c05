package boomerang

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"testing"
	"time"
)

const (
	testPassword = "swordfish"
	testTimeout  = time.Minute
)

// nodeURL is the address of the node that most tests share.
var nodeURL string

func TestMain(m *testing.M) {
	node := startCluster(1)
	defer node.stop()
	nodeURL = node.urls[0]
	// For the examples.
	os.Setenv("EXAMPLE_URL", nodeURL)
	os.Setenv("EXAMPLE_PASSWORD", testPassword)
	m.Run()
}

// testCluster controls nodes that the test kit's "cluster run" has started. They also stop if the
// tests panic, because that closes the launcher's input.
type testCluster struct {
	urls     []string
	launcher *exec.Cmd
	commands io.WriteCloser
	replies  *json.Decoder
}

func startCluster(nodes int, serverFlags ...string) *testCluster {
	server := os.Getenv("BOOMERANG_BIN")
	if server == "" {
		panic(`set BOOMERANG_BIN to the server that "make build" built`)
	}
	args := []string{
		"run", "--nodes", strconv.Itoa(nodes), "--program", server, "--password", testPassword,
		"--", "--callback-allow", "127.0.0.1",
	}
	launcher := exec.Command(
		filepath.Join(filepath.Dir(server), "cluster"),
		append(args, serverFlags...)...)
	launcher.Stderr = os.Stderr
	c := &testCluster{
		launcher: launcher,
		commands: must(launcher.StdinPipe()),
		replies:  json.NewDecoder(must(launcher.StdoutPipe())),
	}
	check(launcher.Start())
	var status struct{ Nodes []struct{ URL string } }
	if err := c.replies.Decode(&status); err != nil {
		panic(fmt.Sprintf("the cluster did not start: %v", err))
	}
	for _, node := range status.Nodes {
		c.urls = append(c.urls, node.URL)
	}
	return c
}

func (c *testCluster) run(command string) error {
	fmt.Fprintln(c.commands, command)
	var reply struct{ Error string }
	err := c.replies.Decode(&reply)
	if reply.Error != "" {
		return errors.New(reply.Error)
	}
	return err
}

func (c *testCluster) stop() {
	c.commands.Close()
	c.launcher.Wait()
}

type testLog struct{ t *testing.T }

func (l testLog) Write(line []byte) (int, error) {
	if l.t.Context().Err() == nil {
		l.t.Logf("%s", line)
	}
	return len(line), nil
}

// newClient returns a client that, by default, is the shared node's administrator and does not
// hedge. A slow response then neither fails a call nor repeats its request.
func newClient(t *testing.T, config Config) *Client {
	config.HedgeDelay = cmp.Or(config.HedgeDelay, -1)
	return hedgingClient(t, config)
}

// hedgingClient is like newClient, but hedges. Nothing else can save its calls from a silent node.
func hedgingClient(t *testing.T, config Config) *Client {
	config.Timeout = cmp.Or(config.Timeout, testTimeout)
	config.AttemptTimeout = cmp.Or(config.AttemptTimeout, testTimeout)
	if config.URLs == nil {
		config.URLs = []string{nodeURL}
	}
	config.Client, config.Password = "admin", cmp.Or(config.Password, testPassword)
	config.Logger = slog.New(slog.NewTextHandler(testLog{t}, nil))
	client := must(NewClient(config))
	t.Cleanup(client.CloseIdleConnections)
	return client
}

// interceptor is a transport that wraps each request.
type interceptor func(r *http.Request, send func() (*http.Response, error)) (*http.Response, error)

func (i interceptor) RoundTrip(r *http.Request) (*http.Response, error) {
	return i(r, func() (*http.Response, error) { return http.DefaultTransport.RoundTrip(r) })
}

func intercept(i interceptor) *http.Client { return &http.Client{Transport: i} }

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
