// A replicated counter: counter OWN_ADDRESS ALL_ADDRESSES...
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

// The position is the index of the last write in the value. The library's applied_index can be
// ahead of the value.
type snapshot struct{ Position, Value uint64 }

func (s snapshot) Release() {}

func (s snapshot) Persist(sink raft.SnapshotSink) error {
	if err := json.NewEncoder(sink).Encode(s); err != nil {
		return err
	}
	return sink.Close()
}

// Only one goroutine of the library changes the state.
type counter struct {
	state atomic.Value
	// How often a snapshot was older than the data.
	rollbacks atomic.Uint64
}

// The key under which a connection has the rollbacks before it was opened.
type earlierRollbacks struct{}

func (c *counter) get() snapshot {
	state, _ := c.state.Load().(snapshot)
	return state
}

func (c *counter) Apply(entry *raft.Log) interface{} {
	c.state.Store(snapshot{entry.Index, c.get().Value + 1})
	return nil
}

func (c *counter) Snapshot() (raft.FSMSnapshot, error) { return c.get(), nil }

func (c *counter) Restore(source io.ReadCloser) error {
	var state snapshot
	if err := json.NewDecoder(source).Decode(&state); err != nil {
		return err
	}
	// An older snapshot must replace the data, too, or the nodes would differ after a backup was restored.
	if state.Position < c.get().Position {
		c.rollbacks.Add(1)
	}
	c.state.Store(state)
	return nil
}

func start(own string, hosts []string, state *counter, leads chan<- bool) (*raft.Raft, error) {
	transport, err := raft.NewTCPTransport(own+":4321", nil, 3, time.Second, os.Stderr)
	if err != nil {
		return nil, err
	}
	config, store := raft.DefaultConfig(), raft.NewInmemStore()
	config.LocalID, config.NotifyCh = raft.ServerID(own), leads
	var members raft.Configuration
	for _, host := range hosts {
		server := raft.Server{ID: raft.ServerID(host), Address: raft.ServerAddress(host + ":4321")}
		members.Servers = append(members.Servers, server)
	}
	snapshots := raft.NewInmemSnapshotStore()
	if err := raft.BootstrapCluster(config, store, store, snapshots, transport, members); err != nil {
		return nil, err
	}
	return raft.NewRaft(config, state, store, store, snapshots, transport)
}

func main() {
	own, state, leads := os.Args[1], &counter{}, make(chan bool, 64)
	node, err := start(own, os.Args[2:], state, leads)
	if err != nil {
		log.Fatal(err)
	}
	// A new leader may lack acknowledged writes until it has applied an entry of its own term.
	var readyTerm atomic.Value
	go func() {
		for isLeader := range leads {
			if term := node.Stats()["term"]; isLeader && node.Barrier(0).Error() == nil {
				readyTerm.Store(term)
			}
		}
	}()
	http.HandleFunc("/stats", func(out http.ResponseWriter, _ *http.Request) {
		stats := node.Stats()
		if stats["state"] != "Leader" || readyTerm.Load() == stats["term"] {
			out.Header().Set("X-Raft-Last-Applied", fmt.Sprint(state.get().Position))
		}
		json.NewEncoder(out).Encode(stats)
	})
	http.HandleFunc("/counter", func(out http.ResponseWriter, request *http.Request) {
		if request.Method == http.MethodPost {
			// lb repeats a write after the status 421, so that write must be in no log.
			if node.State() != raft.Leader {
				http.Error(out, "not the leader", http.StatusMisdirectedRequest)
				return
			}
			if err := node.Apply(nil, time.Second).Error(); err != nil {
				http.Error(out, err.Error(), http.StatusServiceUnavailable)
				return
			}
		}
		value := state.get().Value
		// lb may have asked for the position before the data went back. After this, it asks again.
		if request.Method == http.MethodGet && request.Context().Value(earlierRollbacks{}) != state.rollbacks.Load() {
			out.Header().Set("Connection", "close")
			http.Error(out, "a snapshot was restored", http.StatusServiceUnavailable)
			return
		}
		json.NewEncoder(out).Encode(map[string]interface{}{"node": own, "value": value})
	})
	server := http.Server{Addr: own + ":8081", ConnContext: func(parent context.Context, _ net.Conn) context.Context {
		return context.WithValue(parent, earlierRollbacks{}, state.rollbacks.Load())
	}}
	log.Fatal(server.ListenAndServe())
}
