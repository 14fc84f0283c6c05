package boomerang

import (
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	leadersRefresh = 2 * time.Second
	// Limits the memory of a client that uses many queues.
	leaderTablesMax = 256
)

// leaderTables knows which node stores each slot's tasks, or each slot's jobs of a queue, so that a
// batch need not be forwarded. An outdated table costs only time.
type leaderTables struct {
	mu     sync.Mutex
	tables map[string]leaderTable // By queue. Tasks have none.
}

type leaderTable struct {
	leaders   []slotLeader
	refreshAt time.Time
}

type slotLeader struct {
	URL   string
	Slots int
}

// route returns the URL of the leader for an idempotency key, if it is known. If isOutdated, the
// batch must ask for the leaders, and pass them to update.
func (t *leaderTables) route(queue, key string) (url string, isOutdated bool) {
	parts := strings.SplitN(key, "~", 3)
	if len(parts) < 3 || parts[0] != "" {
		return "", false
	}
	slot, err := strconv.Atoi(parts[1])
	if err != nil {
		return "", false
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	table := t.tables[queue]
	if isOutdated = time.Now().After(table.refreshAt); isOutdated {
		t.store(queue, table.leaders)
	}
	period := 0
	for _, leader := range table.leaders {
		period += leader.Slots
	}
	position := slot % max(period, 1)
	for _, leader := range table.leaders {
		if position -= leader.Slots; position < 0 {
			return leader.URL, isOutdated
		}
	}
	return "", isOutdated
}

func (t *leaderTables) update(queue string, leaders []slotLeader) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.store(queue, leaders)
}

func (t *leaderTables) store(queue string, leaders []slotLeader) {
	if t.tables == nil || len(t.tables) > leaderTablesMax {
		t.tables = map[string]leaderTable{}
	}
	t.tables[queue] = leaderTable{leaders, time.Now().Add(leadersRefresh)}
}
