// Command pods updates large objects through etcd's Go client, as Kubernetes API servers do.
//
// It reads a workload as one line of JSON from stdin, prints a line when the measurement starts, and prints the results as
// JSON when it ends. Each member gets one connection and serves one watch with previous values. An update is a transaction
// that compares the key's mod_revision.
package main

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	prefix             = "/registry/pods/"
	compactionInterval = 10 * time.Second
	// The limit on the whole run, including the creation of the keys.
	deadline = 10 * time.Minute
	// The number of keys that one transaction creates.
	createBatch = 50
)

type workload struct {
	URLs       []string `json:"urls"`
	Keys       int      `json:"keys"`
	ValueBytes int      `json:"value_bytes"`
	Clients    int      `json:"clients"`
	// The total number of updates. It must be a multiple of Clients.
	Updates int `json:"updates"`
	// The total rate, or 0 for as fast as possible.
	UpdatesPerSecond int `json:"updates_per_second"`
}

type object struct {
	key      string
	revision int64
}

func main() {
	var load workload
	if err := json.NewDecoder(os.Stdin).Decode(&load); err != nil {
		log.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(context.Background(), deadline)
	defer cancel()
	var members []*clientv3.Client
	for _, url := range load.URLs {
		members = append(members, must(clientv3.New(clientv3.Config{Endpoints: []string{url}, Logger: zap.NewNop()})))
	}
	objects, revision := createAndList(ctx, members[0], load)
	var watches []clientv3.WatchChan
	for _, member := range members {
		watch := member.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithPrevKV(),
			clientv3.WithRev(revision+1), clientv3.WithCreatedNotify())
		<-watch
		watches = append(watches, watch)
	}

	fmt.Println("measuring")
	start := time.Now()
	latencies := make([][]time.Duration, load.Clients)
	delays := make([][]time.Duration, len(watches))
	var updaters, others sync.WaitGroup
	for number := range load.Clients {
		own := objects[number*len(objects)/load.Clients : (number+1)*len(objects)/load.Clients]
		updaters.Go(func() { latencies[number] = update(ctx, members[number%len(members)], load, number, own, start) })
	}
	for number, watch := range watches {
		others.Go(func() { delays[number] = receiveEvents(watch, load.Updates, start) })
	}
	finished := make(chan struct{})
	others.Go(func() { compact(ctx, members[0], finished) })
	updaters.Wait()
	seconds := time.Since(start).Seconds()
	close(finished)
	others.Wait()
	fmt.Println(string(must(json.Marshal(map[string]any{
		"seconds":    seconds,
		"latency_us": percentiles(latencies),
		"event_us":   percentiles(delays),
	}))))
}

// createAndList creates the keys unless they exist. It returns them, and the store's revision.
func createAndList(ctx context.Context, client *clientv3.Client, load workload) ([]object, int64) {
	count := must(client.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())).Count
	value := make([]byte, load.ValueBytes)
	for first := int(count); first < load.Keys; first += createBatch {
		var puts []clientv3.Op
		for number := first; number < min(first+createBatch, load.Keys); number++ {
			must(rand.Read(value))
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("%snamespace-%d/pod-%d", prefix, number%100, number), string(value)))
		}
		must(client.Txn(ctx).Then(puts...).Commit())
	}
	list := must(client.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly()))
	var objects []object
	for _, kv := range list.Kvs {
		objects = append(objects, object{string(kv.Key), kv.ModRevision})
	}
	return objects, list.Header.Revision
}

// update sends one client's share of the updates, and returns their latencies. A value starts with the time of its update.
func update(ctx context.Context, client *clientv3.Client, load workload, number int, objects []object, start time.Time) []time.Duration {
	// Continue where the previous run stopped, so that every object is updated equally often.
	slices.SortFunc(objects, func(a, b object) int { return int(a.revision - b.revision) })
	value := make([]byte, load.ValueBytes)
	var latencies []time.Duration
	for turn := range load.Updates / load.Clients {
		must(rand.Read(value))
		sent := time.Since(start)
		if load.UpdatesPerSecond > 0 {
			due := time.Duration(turn*load.Clients+number) * time.Second / time.Duration(load.UpdatesPerSecond)
			if due < sent {
				// The previous response was late. Count that delay too, or a stall would yield only one slow sample.
				sent = due
			} else {
				time.Sleep(due - sent)
				sent = time.Since(start)
			}
		}
		target := &objects[turn%len(objects)]
		binary.BigEndian.PutUint64(value, uint64(sent))
		response := must(client.Txn(ctx).
			If(clientv3.Compare(clientv3.ModRevision(target.key), "=", target.revision)).
			Then(clientv3.OpPut(target.key, string(value))).
			Else(clientv3.OpGet(target.key)).
			Commit())
		latencies = append(latencies, time.Since(start)-sent)
		if !response.Succeeded {
			log.Fatalf("the update of %s had a conflict", target.key)
		}
		target.revision = response.Header.Revision
	}
	return latencies
}

// receiveEvents waits for the event of every update, and returns the time from each update to its event.
func receiveEvents(watch clientv3.WatchChan, count int, start time.Time) []time.Duration {
	var delays []time.Duration
	for len(delays) < count {
		response, open := <-watch
		if !open || response.Err() != nil {
			log.Fatalf("a watch ended after %d events: %v", len(delays), response.Err())
		}
		for _, event := range response.Events {
			if event.PrevKv == nil {
				log.Fatalf("the event for %s has no previous value", event.Kv.Key)
			}
			delays = append(delays, time.Since(start)-time.Duration(binary.BigEndian.Uint64(event.Kv.Value)))
		}
	}
	return delays
}

// compact discards the history periodically until the updates have finished. Each compaction keeps the last second, so
// that it does not overtake a watcher.
func compact(ctx context.Context, client *clientv3.Client, finished <-chan struct{}) {
	for due := time.Now(); ; due = due.Add(compactionInterval) {
		if !sleepUntil(due, finished) {
			return
		}
		revision := must(client.Get(ctx, prefix, clientv3.WithCountOnly())).Header.Revision
		if !sleepUntil(due.Add(time.Second), finished) {
			return
		}
		must(client.Compact(ctx, revision, clientv3.WithCompactPhysical()))
	}
}

// sleepUntil returns false if the updates finish first.
func sleepUntil(due time.Time, finished <-chan struct{}) bool {
	select {
	case <-finished:
		return false
	case <-time.After(time.Until(due)):
		return true
	}
}

func percentiles(groups [][]time.Duration) map[string]int64 {
	times := slices.Concat(groups...)
	slices.Sort(times)
	return map[string]int64{"p50": times[len(times)/2].Microseconds(), "p99": times[len(times)*99/100].Microseconds()}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
