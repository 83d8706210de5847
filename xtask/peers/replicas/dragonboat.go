package main

import (
	"context"
	"io"
	"path/filepath"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/logger"
	"github.com/lni/dragonboat/v4/plugin/tan"
	"github.com/lni/dragonboat/v4/statemachine"
)

const shard = 1

// startDragonboat starts one shard, with its log in Pebble, which is the default, or in Tan.
func startDragonboat(dir string, addresses []string, usesTan bool) propose {
	for _, name := range []string{"config", "dragonboat", "logdb", "raft", "rsm", "tan", "transport"} {
		logger.GetLogger(name).SetLevel(logger.ERROR)
	}
	members := map[uint64]string{}
	for at, address := range addresses {
		members[uint64(at+1)] = address
	}
	hosts := map[uint64]*dragonboat.NodeHost{}
	for id, address := range members {
		own := filepath.Join(dir, strconv.FormatUint(id, 10))
		host := config.NodeHostConfig{NodeHostDir: own, RTTMillisecond: 100, RaftAddress: address}
		if usesTan {
			host.Expert.LogDBFactory = tan.Factory
		}
		hosts[id] = must(dragonboat.NewNodeHost(host))
		create := func(_, _ uint64) statemachine.IConcurrentStateMachine { return new(dragonboatSum) }
		check(hosts[id].StartConcurrentReplica(members, false, create, config.Config{
			ShardID: shard, ReplicaID: id, ElectionRTT: 10, HeartbeatRTT: 1, CheckQuorum: true,
			SnapshotEntries: snapshotCommands, CompactionOverhead: 5000,
		}))
	}
	// Commands need a deadline. They share one, which saves a timer for each.
	var deadline atomic.Pointer[context.Context]
	renew := func() {
		next, cancel := context.WithTimeout(context.Background(), 4*time.Second)
		time.AfterFunc(5*time.Second, cancel)
		deadline.Store(&next)
	}
	renew()
	go func() {
		for range time.Tick(time.Second) {
			renew()
		}
	}()
	find := func() propose {
		for id, host := range hosts {
			if leader, _, isKnown, _ := host.GetLeaderID(shard); isKnown && leader == id {
				session := host.GetNoOPSession(shard)
				return func(command []byte) error {
					_, err := host.SyncPropose(*deadline.Load(), session, command)
					return err
				}
			}
		}
		return nil
	}
	var leader atomic.Value
	leader.Store(await(find))
	// Large snapshots can cause an election, which drops commands. They are sent again, to the new leader.
	return func(command []byte) error {
		err := leader.Load().(propose)(command)
		if err == nil {
			return nil
		}
		for end := time.Now().Add(time.Minute); err != nil && time.Now().Before(end); {
			time.Sleep(10 * time.Millisecond)
			leader.Store(await(find))
			err = leader.Load().(propose)(command)
		}
		return err
	}
}

// dragonboatSum adds up the lengths of the commands. Its snapshots are written while commands go on.
type dragonboatSum struct{ bytes uint64 }

func (sum *dragonboatSum) Update(entries []statemachine.Entry) ([]statemachine.Entry, error) {
	for at := range entries {
		sum.bytes += uint64(len(entries[at].Cmd))
		entries[at].Result.Value = sum.bytes
	}
	return entries, nil
}

func (sum *dragonboatSum) Lookup(any) (any, error) {
	return sum.bytes, nil
}

func (sum *dragonboatSum) PrepareSnapshot() (any, error) {
	return sum.bytes, nil
}

func (*dragonboatSum) SaveSnapshot(view any, to io.Writer, _ statemachine.ISnapshotFileCollection, _ <-chan struct{}) error {
	return writeState(to, view.(uint64))
}

func (sum *dragonboatSum) RecoverFromSnapshot(from io.Reader, _ []statemachine.SnapshotFile, _ <-chan struct{}) error {
	return readState(from, &sum.bytes)
}

func (*dragonboatSum) Close() error {
	return nil
}
