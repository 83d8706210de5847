package main

import (
	"io"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
)

// startHashicorp starts hashicorp/raft on its TCP transport and raft-wal, with the largest batches that it allows.
func startHashicorp(dir string, addresses []string) propose {
	var servers []raft.Server
	for at, address := range addresses {
		servers = append(servers, raft.Server{ID: raft.ServerID(strconv.Itoa(at)), Address: raft.ServerAddress(address)})
	}
	var nodes []*raft.Raft
	for _, server := range servers {
		config := raft.DefaultConfig()
		config.LocalID, config.LogOutput = server.ID, io.Discard
		config.MaxAppendEntries, config.BatchApplyCh = 1024, true
		if len(ballast) > 0 {
			// By default it looks only every two minutes whether a snapshot is due.
			config.SnapshotInterval, config.SnapshotThreshold = 100*time.Millisecond, snapshotCommands
		}
		own := filepath.Join(dir, string(server.ID))
		check(os.MkdirAll(own, 0o700))
		store := must(wal.Open(own))
		cached := must(raft.NewLogCache(8192, store))
		snapshots := must(raft.NewFileSnapshotStore(own, 1, io.Discard))
		transport := must(raft.NewTCPTransport(string(server.Address), nil, 3, 10*time.Second, io.Discard))
		check(raft.BootstrapCluster(config, cached, store, snapshots, transport, raft.Configuration{Servers: servers}))
		nodes = append(nodes, must(raft.NewRaft(config, new(hashicorpSum), cached, store, snapshots, transport)))
	}
	return await(func() propose {
		for _, node := range nodes {
			if node.State() == raft.Leader {
				return func(command []byte) error { return node.Apply(command, 10*time.Second).Error() }
			}
		}
		return nil
	})
}

// hashicorpSum adds up the lengths of the commands.
type hashicorpSum struct{ bytes uint64 }

func (sum *hashicorpSum) Apply(entry *raft.Log) any {
	sum.bytes += uint64(len(entry.Data))
	return sum.bytes
}

func (sum *hashicorpSum) Snapshot() (raft.FSMSnapshot, error) {
	return &hashicorpSum{sum.bytes}, nil
}

func (sum *hashicorpSum) Restore(from io.ReadCloser) error {
	return readState(from, &sum.bytes)
}

func (sum *hashicorpSum) Persist(to raft.SnapshotSink) error {
	if err := writeState(to, sum.bytes); err != nil {
		return err
	}
	return to.Close()
}

func (*hashicorpSum) Release() {}
