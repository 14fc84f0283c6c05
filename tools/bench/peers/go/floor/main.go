// Command floor is the least that a durable server must do: it writes each request to a prewritten
// file, syncs the file, and responds. Its rate is a limit for Boomerang with the same SDK and disk.
//
// It answers only the requests of jobs.mjs. It counts jobs instead of storing them, and makes up the
// ones that it leases.
package main

import (
	"bufio"
	"bytes"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"path"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	// The file is a ring of blocks that already exist, so that a sync changes no metadata.
	fileBytes = 64 << 20
	// The server's limit for a request body.
	requestBytesMax = 1 << 20
	// How long a poll of an empty queue waits.
	pollWait = 100 * time.Millisecond

	instant = `"2030-01-01T00:00:00.000Z"`
	created = `{"id":"01a2cf27-9ca7-7121-8000-00015b5057df","state":"queued","due":` + instant + `,"duplicate":false,"replaced":false}`
	// A lease has the fields of a real one, so that the SDK has as much to parse.
	leaseFormat = `{"job":{"id":"01a2cf27-9ca7-7121-8000-%012d","queue":"bench","partition":0,"client":"admin",` +
		`"state":"running","cancelling":false,"labels":{},"handler":"bench","priority":0,` +
		`"resources":{"cpu_millis":0,"memory_bytes":0,"labels":{}},"created":` + instant + `,"due":` + instant + `,` +
		`"attempt":1,"attempts_max":36,"lease":"30s","may_control":false,"step_count":0,` +
		`"claim":1,"payload":{"n":%[1]d,"text":"%s"},` +
		`"content_type":"application/json","correlation_id":"01a2cf27-9ca7-7121-8000-%012[1]d"},` +
		`"token":"1.5","valid_for_ms":30000}`
)

var text = strings.Repeat("x", 1000)

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

type queue struct{ submitted, leased, completed int }

type server struct {
	file    *os.File
	written atomic.Int64

	mu     sync.Mutex
	queues map[string]*queue
	// The queue of each worker, by the worker's path.
	workers map[string]*queue
}

func (s *server) persist(body []byte) {
	size := int64(len(body))
	must(s.file.WriteAt(body, (s.written.Add(size)-size)%fileBytes))
	check(syscall.Fdatasync(int(s.file.Fd())))
}

// valueAfter returns the JSON string or number that follows prefix, or "". Parsing the whole body
// would cost more than the floor should.
func valueAfter(body []byte, prefix string) string {
	_, rest, _ := bytes.Cut(body, []byte(prefix))
	return string(rest[:max(0, bytes.IndexAny(rest, `",}`))])
}

func repeatList(item string, count int) string {
	return strings.TrimSuffix(strings.Repeat(item+",", count), ",")
}

// lease appends as many leases as the claim in body allows.
func (q *queue) lease(response, body []byte) []byte {
	slots, _ := strconv.Atoi(valueAfter(body, `"slots":`))
	response = append(response, `"leases":[`...)
	for i := range min(slots, q.submitted-q.leased) {
		if i > 0 {
			response = append(response, ',')
		}
		response = fmt.Appendf(response, leaseFormat, q.leased, text)
		q.leased++
	}
	return append(response, `],"worker_state":"active"}`...)
}

// respond appends the response body for a request.
func (s *server) respond(response []byte, method, target string, body []byte) []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	parent, name := path.Dir(target), path.Base(target)
	switch {
	case target == "/v1/jobs":
		s.queues[valueAfter(body, `"queue":"`)].submitted++
		return append(response, created...)
	case target == "/v1/jobs/batch":
		count := bytes.Count(body, []byte(`"handler":`))
		s.queues[valueAfter(body, `"queue":"`)].submitted += count
		return fmt.Appendf(response, `{"results":[%s],"rejected":0}`, repeatList(created, count))
	case parent == "/v1/queues":
		if s.queues[name] == nil {
			s.queues[name] = &queue{}
		}
		q := s.queues[name]
		return fmt.Appendf(response, `{"settings":{},"counts":{"pending":%d,"succeeded":%d}}`, q.submitted-q.leased, q.completed)
	case name == "poll":
		return s.workers[parent].lease(append(response, '{'), body)
	case name == "report":
		count := bytes.Count(body, []byte(`"job_id":`))
		s.workers[parent].completed += count
		response = fmt.Appendf(response, `{"results":[%s],`, repeatList(`{"state":"succeeded"}`, count))
		return s.workers[parent].lease(response, body)
	case method == http.MethodPut:
		s.workers[target] = s.queues[valueAfter(body, `"queues":["`)]
	}
	return append(response, `{"state":"active","terminate":false}`...)
}

func (s *server) serve(connection *os.File) {
	defer connection.Close()
	reader := bufio.NewReaderSize(connection, 64<<10)
	buffer := make([]byte, requestBytesMax)
	var response, message []byte
	for {
		request, err := http.ReadRequest(reader)
		if err != nil {
			return
		}
		body := buffer[:request.ContentLength]
		if _, err := io.ReadFull(request.Body, body); err != nil {
			return
		}
		if len(body) > 0 {
			s.persist(body)
		}
		response = s.respond(response[:0], request.Method, request.URL.Path, body)
		if bytes.HasPrefix(response, []byte(`{"leases":[]`)) {
			time.Sleep(pollWait)
		}
		message = fmt.Appendf(message[:0], "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s", len(response), response)
		connection.Write(message)
	}
}

func main() {
	port := flag.Int("port", 0, "port on 127.0.0.1")
	name := flag.String("file", "", "file to create")
	flag.Parse()

	s := &server{file: must(os.Create(*name)), queues: map[string]*queue{}, workers: map[string]*queue{}}
	// Larger writes would make the page cache use large pages, each of which is synced as a whole.
	page := make([]byte, 4096)
	for range (fileBytes + requestBytesMax) / len(page) {
		must(s.file.Write(page))
	}
	check(s.file.Sync())

	// With blocking sockets, one thread handles a whole request. Go's poller would add a handoff.
	listener := must(syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, 0))
	check(syscall.SetsockoptInt(listener, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1))
	check(syscall.SetsockoptInt(listener, syscall.IPPROTO_TCP, syscall.TCP_NODELAY, 1))
	check(syscall.Bind(listener, &syscall.SockaddrInet4{Port: *port, Addr: [4]byte{127, 0, 0, 1}}))
	check(syscall.Listen(listener, syscall.SOMAXCONN))
	fmt.Println("ready")
	for {
		socket, _, err := syscall.Accept(listener)
		check(err)
		go s.serve(os.NewFile(uintptr(socket), "connection"))
	}
}
