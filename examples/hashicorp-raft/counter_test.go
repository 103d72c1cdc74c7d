package main

import (
	"io"
	"strings"
	"testing"

	"github.com/hashicorp/raft"
)

func TestAnOlderSnapshotReplacesTheData(t *testing.T) {
	var state counter
	for index := uint64(1); index <= 5; index++ {
		state.Apply(&raft.Log{Index: index})
	}
	if err := state.Restore(io.NopCloser(strings.NewReader(`{"Position": 2, "Value": 2}`))); err != nil {
		t.Fatal(err)
	}
	state.Apply(&raft.Log{Index: 7})
	if state.get() != (snapshot{7, 3}) || state.rollbacks.Load() != 1 {
		t.Fatal(state.get(), state.rollbacks.Load())
	}
}
