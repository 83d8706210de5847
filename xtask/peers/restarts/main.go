// Command restarts keeps a cluster busy through etcd's Go client, and counts what goes wrong while members restart.
//
// Its arguments are the comma-separated client URLs and, optionally, a CA file. With a CA file, it also enables
// authentication. It prints a line once the load is running. When it reads the line "compact", it compacts the history and
// prints a line. Any other line makes it stop and print the results as JSON. It never retries a request itself.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

const (
	// Longer than the server's request timeout, so that the server's error is the one reported.
	timeout = 10 * time.Second
	// The pause between a client's requests, which keeps the load from saturating a small machine.
	pause      = 5 * time.Millisecond
	ttlSeconds = 15
	root       = "root"
)

type results struct {
	mutex      sync.Mutex
	Requests   int            `json:"requests"`
	Failed     int            `json:"failed"`
	Errors     map[string]int `json:"errors"`
	LongestMs  int64          `json:"longest_ms"`
	Longest    string         `json:"longest"`
	Duplicates int64          `json:"duplicates"`
}

var (
	seen    = results{Errors: map[string]int{}}
	stopped atomic.Bool
)

func main() {
	if len(os.Args) < 2 {
		log.Fatal("usage: restarts URLS [CA-FILE]")
	}
	config := clientv3.Config{Endpoints: strings.Split(os.Args[1], ","), DialTimeout: timeout, Logger: zap.NewNop()}
	last := read
	if len(os.Args) > 2 {
		config.TLS = must(transport.TLSInfo{TrustedCAFile: os.Args[2]}.ClientConfig())
		enableAuth(must(clientv3.New(config)))
		config.Username, config.Password, last = root, root, logIn
	}
	var running sync.WaitGroup
	tasks := []func(*clientv3.Client, string){write, write, write, write, read, renew, lock, last}
	for number, task := range append(tasks, tasks...) {
		client := must(clientv3.New(config))
		running.Go(func() { task(client, fmt.Sprint("key/", number)) })
		running.Go(func() { watchQuietKey(client, fmt.Sprint("quiet/", number)) })
	}
	compact := compactor(must(clientv3.New(config)))
	fmt.Println("running")
	for input := bufio.NewScanner(os.Stdin); input.Scan() && input.Text() == "compact"; {
		request("compact", compact)
		fmt.Println("compacted")
	}
	stopped.Store(true)
	running.Wait()
	fmt.Println(string(must(json.Marshal(&seen))))
}

func enableAuth(client *clientv3.Client) {
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	must(client.UserAdd(ctx, root, root))
	must(client.UserGrantRole(ctx, root, root))
	must(client.AuthEnable(ctx))
}

// write puts one key repeatedly and watches it. Every put has its own value, so two versions with the same
// value reveal a duplicate.
func write(client *clientv3.Client, key string) {
	var watched atomic.Int64
	go func() {
		values := map[string]bool{}
		for response := range client.Watch(context.Background(), key, clientv3.WithRev(1)) {
			seen.add("watch", response.Err())
			for _, event := range response.Events {
				if values[string(event.Kv.Value)] {
					seen.mutex.Lock()
					seen.Duplicates++
					seen.mutex.Unlock()
				}
				values[string(event.Kv.Value)] = true
				if watched.Swap(event.Kv.Version)+1 != event.Kv.Version {
					seen.add("watch", errors.New("an event is missing or repeated"))
				}
			}
		}
	}()
	sent := 0
	repeat("put", func(ctx context.Context) (any, error) {
		if sent++; sent%4 == 0 {
			ctx = clientv3.WithRequireLeader(ctx)
		}
		return client.Put(ctx, key, fmt.Sprint(sent))
	})
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	version := must(client.Get(ctx, key)).Kvs[0].Version
	for watched.Load() < version && ctx.Err() == nil {
		time.Sleep(pause)
	}
	seen.add("watch", ctx.Err())
}

// watchQuietKey watches a key that changes only after the last restart, long after the watch's start revision has been
// compacted.
func watchQuietKey(client *clientv3.Client, key string) {
	watching, cancel := context.WithCancel(context.Background())
	defer cancel()
	responses := client.Watch(watching, key)
	for !stopped.Load() {
		time.Sleep(100 * time.Millisecond)
	}
	request("quiet watch", func(ctx context.Context) (any, error) {
		context.AfterFunc(ctx, cancel)
		if _, err := client.Put(ctx, key, ""); err != nil {
			return nil, err
		}
		for response := range responses {
			if response.Err() != nil || len(response.Events) > 0 {
				return nil, response.Err()
			}
		}
		return nil, errors.New("the event is missing")
	})
}

// compactor returns a function that compacts up to the revision that it saw on its previous call, as Kubernetes does.
func compactor(client *clientv3.Client) func(context.Context) (any, error) {
	var previous int64
	return func(ctx context.Context) (any, error) {
		current, err := client.Get(ctx, "key/0")
		if err != nil || current.Header.Revision == previous {
			return nil, err
		}
		if previous > 0 {
			_, err = client.Compact(ctx, previous)
		}
		previous = current.Header.Revision
		return nil, err
	}
}

func read(client *clientv3.Client, _ string) {
	repeat("get", func(ctx context.Context) (any, error) { return client.Get(ctx, "key/0") })
}

func logIn(client *clientv3.Client, _ string) {
	repeat("login", func(ctx context.Context) (any, error) { return client.Authenticate(ctx, root, root) })
}

func renew(client *clientv3.Client, _ string) {
	lease := must(concurrency.NewSession(client, concurrency.WithTTL(ttlSeconds))).Lease()
	repeat("renewal", func(ctx context.Context) (any, error) { return client.KeepAliveOnce(ctx, lease) })
}

// lock competes with another client for a mutex. It fails if its session's lease expires.
func lock(client *clientv3.Client, _ string) {
	mutex := concurrency.NewMutex(must(concurrency.NewSession(client, concurrency.WithTTL(ttlSeconds))), "lock")
	for !stopped.Load() {
		if request("lock", func(ctx context.Context) (any, error) { return nil, mutex.Lock(ctx) }) {
			request("unlock", func(ctx context.Context) (any, error) { return nil, mutex.Unlock(ctx) })
		}
	}
}

// repeat sends requests until the load is stopped.
func repeat(kind string, send func(context.Context) (any, error)) {
	for !stopped.Load() {
		request(kind, send)
	}
}

// request sends and records one request, and returns whether it succeeded.
func request(kind string, send func(context.Context) (any, error)) bool {
	time.Sleep(pause)
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	start := time.Now()
	_, err := send(ctx)
	took := time.Since(start).Milliseconds()
	seen.add(kind, err)
	seen.mutex.Lock()
	defer seen.mutex.Unlock()
	seen.Requests++
	if took > seen.LongestMs {
		seen.LongestMs, seen.Longest = took, kind+" at "+start.UTC().Format("15:04:05.000")
	}
	return err == nil
}

// add counts an error, unless it is nil.
func (r *results) add(kind string, err error) {
	if err != nil {
		r.mutex.Lock()
		defer r.mutex.Unlock()
		r.Failed++
		r.Errors[kind+": "+err.Error()]++
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
