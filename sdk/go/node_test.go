package boomerang

import (
	"bufio"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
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
	var stop func()
	nodeURL, stop = startNode()
	defer stop()
	// For the examples.
	os.Setenv("EXAMPLE_URL", nodeURL)
	os.Setenv("EXAMPLE_PASSWORD", testPassword)
	m.Run()
}

func startNode() (url string, stop func()) {
	directory := must(os.MkdirTemp("", "boomerang-go-"))
	log := must(os.Create(filepath.Join(directory, "log")))
	node := exec.Command(cmp.Or(os.Getenv("BOOMERANG_BIN"), "boomerang"), "serve", "--data-dir", filepath.Join(directory, "data"),
		"--tcp-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0", "--callback-allow", "127.0.0.1", "--admin-password", testPassword)
	// A panic in a test skips the deferred calls.
	node.Stderr, node.SysProcAttr = log, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	stdout := must(node.StdoutPipe())
	check(node.Start())
	var ready struct{ HTTP string }
	if err := json.NewDecoder(stdout).Decode(&ready); err != nil {
		panic(fmt.Sprintf("the node did not start: %s", must(os.ReadFile(log.Name()))))
	}
	return "http://" + ready.HTTP, func() {
		node.Process.Kill()
		node.Wait()
		os.RemoveAll(directory)
	}
}

// testCluster controls the three nodes of sdk/scenarios/cluster.py.
type testCluster struct {
	URLs     []string
	Password string
	commands io.Writer
	replies  *bufio.Reader
}

func startCluster(t *testing.T) *testCluster {
	launcher := exec.Command("python3", "../scenarios/cluster.py")
	launcher.Stderr = os.Stderr
	stdin := must(launcher.StdinPipe())
	cluster := &testCluster{commands: stdin, replies: bufio.NewReader(must(launcher.StdoutPipe()))}
	check(launcher.Start())
	t.Cleanup(func() {
		stdin.Close()
		launcher.Wait()
	})
	if line, _ := cluster.replies.ReadBytes('\n'); json.Unmarshal(line, cluster) != nil {
		t.Fatalf("the cluster did not start: %q", line)
	}
	return cluster
}

func (c *testCluster) run(command string) error {
	fmt.Fprintln(c.commands, command)
	if reply, _ := c.replies.ReadString('\n'); reply != "ok\n" {
		return fmt.Errorf("the launcher replied %q", reply)
	}
	return nil
}

type testLog struct{ t *testing.T }

func (l testLog) Write(line []byte) (int, error) {
	if l.t.Context().Err() == nil {
		l.t.Logf("%s", line)
	}
	return len(line), nil
}

// newClient returns a client that, by default, is the shared node's administrator.
func newClient(t *testing.T, config Config) *Client {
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
