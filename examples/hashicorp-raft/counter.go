// A replicated counter: counter OWN_ADDRESS ALL_ADDRESSES...
package main

import (
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

type counter struct{ value int64 }

func (c *counter) get() int64                          { return atomic.LoadInt64(&c.value) }
func (c *counter) Apply(*raft.Log) interface{}         { return atomic.AddInt64(&c.value, 1) }
func (c *counter) Snapshot() (raft.FSMSnapshot, error) { return snapshot(c.get()), nil }

func (c *counter) Restore(source io.ReadCloser) error {
	var value int64
	_, err := fmt.Fscan(source, &value)
	atomic.StoreInt64(&c.value, value)
	return err
}

type snapshot int64

func (s snapshot) Release() {}

func (s snapshot) Persist(sink raft.SnapshotSink) error {
	if _, err := fmt.Fprint(sink, s); err != nil {
		return err
	}
	return sink.Close()
}

func start(own string, hosts []string, state *counter) (*raft.Raft, error) {
	transport, err := raft.NewTCPTransport(own+":4321", nil, 3, time.Second, os.Stderr)
	if err != nil {
		return nil, err
	}
	config, store := raft.DefaultConfig(), raft.NewInmemStore()
	config.LocalID = raft.ServerID(own)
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
	own, state := os.Args[1], &counter{}
	node, err := start(own, os.Args[2:], state)
	if err != nil {
		log.Fatal(err)
	}
	http.HandleFunc("/stats", func(out http.ResponseWriter, _ *http.Request) {
		json.NewEncoder(out).Encode(node.Stats())
	})
	http.HandleFunc("/counter", func(out http.ResponseWriter, request *http.Request) {
		if request.Method == http.MethodPost {
			if err := node.Apply(nil, time.Second).Error(); err != nil {
				http.Error(out, err.Error(), http.StatusServiceUnavailable)
				return
			}
		}
		json.NewEncoder(out).Encode(map[string]interface{}{"node": own, "value": state.get()})
	})
	log.Fatal(http.ListenAndServe(own+":8081", nil))
}
