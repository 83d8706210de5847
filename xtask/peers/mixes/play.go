// Runs the loads of a mix, and records what their healthy clients see.

package main

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The data that each mix finds.
const (
	configKey   = "config"
	configBytes = mB
	listPrefix  = "pods/"
	listEnd     = "pods0"
	podBytes    = 5 * kB
)

// figures is what one healthy client saw.
type figures struct {
	Errors     int    `json:"errors"`
	FirstError string `json:"first_error"`
	// Its longest wait.
	Seconds float64 `json:"seconds"`
}

// record has the figures of all healthy clients, by their names.
type record struct {
	mutex   sync.Mutex
	clients map[string]figures
}

// group is a load while it runs.
type group struct {
	*load
	// Ends at the timeout of the mix.
	ctx     context.Context
	address string
	record  *record
}

// fill gives an empty member the data.
func fill(member string, listBytes int) error {
	ctx, cancel := context.WithTimeout(context.Background(), shortTimeout)
	defer cancel()
	c := dialGRPC(ctx, member, nil)
	defer c.etcd.Close()
	const batch = 10
	for first := 0; first < listBytes/podBytes; first += batch {
		var puts []clientv3.Op
		for at := range batch {
			puts = append(puts, clientv3.OpPut(fmt.Sprint(listPrefix, first+at), strings.Repeat("x", podBytes)))
		}
		if _, err := c.etcd.Txn(ctx).Then(puts...).Commit(); err != nil {
			return err
		}
	}
	return c.put(configKey, configBytes)
}

// play runs all loads at once, until their healthy clients are done.
func play(m mix, member, proxy string, timeout time.Duration) map[string]figures {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	seen := &record{clients: map[string]figures{}}
	together(len(m.Loads), func(at int) {
		g := &group{load: m.Loads[at], ctx: ctx, address: member, record: seen}
		if g.route == proxied {
			g.address = proxy
		}
		time.Sleep(g.delay)
		g.run(g)
	})
	return seen.clients
}

// connect creates a client on the route of the group. Without a link it is near and fast.
func (g *group) connect(l *link) client {
	if g.route == gateway {
		return dialGateway(g.ctx, g.address, l)
	}
	return dialGRPC(g.ctx, g.address, l)
}

// key is a key that no other group uses.
func (g *group) key(suffix any) string {
	return fmt.Sprint(g.Name, "/", suffix)
}

// measure records one wait of a healthy client, and returns whether it ended well.
func (g *group) measure(who string, wait func() error) bool {
	begun := time.Now()
	err := wait()
	took := time.Since(begun)

	g.record.mutex.Lock()
	defer g.record.mutex.Unlock()
	name := g.Name + ": " + who
	f := g.record.clients[name]
	f.Seconds = max(f.Seconds, took.Seconds())
	if err != nil {
		if f.Errors++; f.Errors == 1 {
			f.FirstError = err.Error()
		}
	}
	g.record.clients[name] = f
	return err == nil
}

// repeat measures a call at a steady rate for two seconds. The number of calls is the same at every server.
func (g *group) repeat(who string, times int, call func() error) {
	begun := time.Now()
	for at := 1; at <= times; at++ {
		time.Sleep(time.Until(begun.Add(2 * time.Second * time.Duration(at) / time.Duration(times))))
		g.measure(who, call)
	}
}

// subscribe opens watches at once, and returns those that the server has created.
func (g *group) subscribe(count int, open func() (events, error)) []events {
	var mutex sync.Mutex
	var watches []events
	together(count, func(int) {
		g.measure("new watches", func() error {
			watch, err := open()
			if err == nil {
				mutex.Lock()
				defer mutex.Unlock()
				watches = append(watches, watch)
			}
			return err
		})
	})
	return watches
}

// change lets a near client put a key several times.
func (g *group) change(key string, times, bytes int) {
	writer := g.connect(nil)
	for range times {
		g.measure("writer", func() error { return writer.put(key, bytes) })
	}
}

// together runs `count` goroutines and waits for them.
func together(count int, run func(at int)) {
	var all sync.WaitGroup
	for at := range count {
		all.Go(func() { run(at) })
	}
	all.Wait()
}

// beside runs each function in a goroutine and waits for them.
func beside(runs ...func()) {
	together(len(runs), func(at int) { runs[at]() })
}
