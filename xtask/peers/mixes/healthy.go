// Loads whose clients all keep moving, however slowly.

package main

import (
	"cmp"
	"fmt"
	"time"
)

const (
	smallBytes = 100
	// A slow link carries its load in this many seconds.
	slowSeconds = 2
	// A put costs a server this many times as much as a read of its size: the raft log and the database keep it.
	putCost = 4
)

// bystanders are light clients on connections of their own. Each mix has them on each of its routes.
func bystanders(d dice) (string, func(*group)) {
	size := pick(d, 30*kB, 100*kB, 300*kB)
	words := fmt.Sprintf("small calls, reads of %s, lists of %s, and puts of %s with their events", sized(configBytes), sized(d.listBytes), sized(size))
	return words, func(g *group) {
		reader, watcher := g.connect(nil), g.connect(nil)
		beside(
			func() { smallCalls(g, g.connect(nil)) },
			func() {
				g.repeat("large reads", 2, func() error { return cmp.Or(reader.get(configKey), reader.list()) })
			},
			func() {
				key := g.key("watched")
				for _, watch := range g.subscribe(1, func() (events, error) { return watcher.watch(key) }) {
					g.repeat("puts and events", 3, func() error {
						if err := watcher.put(key, size); err != nil {
							return err
						}
						return watch.await(1)
					})
				}
			},
		)
	}
}

// smallCalls are those of a controller that holds a lease.
func smallCalls(g *group, c client) {
	key := g.key("small")
	beside(
		func() { g.repeat("small puts", 8, func() error { return c.put(key, smallBytes) }) },
		func() { g.repeat("small reads", 8, func() error { return c.get(key) }) },
		func() { g.repeat("renewals", 8, c.renew) },
	)
}

// handlers call the server for each event, and read their watch only after the answer.
func handlers(d dice) (string, func(*group)) {
	size, changes := d.valueBytes(), d.between(2, 4)
	count := d.count(2*size*changes, 30)
	words := fmt.Sprintf("%d handlers of one client get %d events of %s; each reads the key and puts before it reads on", count, changes, sized(size))
	return words, func(g *group) {
		c, key := g.connect(nil), g.key("watched")
		watches := g.subscribe(count, func() (events, error) { return c.stream(key) })
		handle := func(at int) error {
			for left := changes; left > 0; {
				got, err := watches[at]()
				if err != nil {
					return err
				}
				left -= got
				// The next events arrive meanwhile.
				time.Sleep(100 * time.Millisecond)
				if err := cmp.Or(c.get(key), c.put(g.key(at), smallBytes)); err != nil {
					return err
				}
			}
			return nil
		}
		beside(
			func() { g.change(key, changes, size) },
			func() {
				together(len(watches), func(at int) { g.measure("all events", func() error { return handle(at) }) })
			},
		)
	}
}

// manyLists is an API server that fills its caches.
func manyLists(d dice) (string, func(*group)) {
	if d.IntN(2) == 0 {
		return longLists(d)
	}
	count := d.count(2*d.listBytes, 100)
	rate := count * d.listBytes / slowSeconds
	words := fmt.Sprintf("a client reads %d lists of %s at once at %s/s, beside its small calls", count, sized(d.listBytes), sized(rate))
	return words, func(g *group) {
		c := g.connect(&link{rate: rate})
		beside(
			func() { together(count, func(int) { g.measure("lists", c.list) }) },
			func() { smallCalls(g, c) },
		)
	}
}

// longLists outlast the mix, so only the small calls beside them are measured.
func longLists(d dice) (string, func(*group)) {
	count, rate := d.count(d.listBytes, 100), d.between(8, 16)*mB
	words := fmt.Sprintf("a client makes small calls while it keeps %d lists of %s going at %s/s", count, sized(d.listBytes), sized(rate))
	return words, func(g *group) {
		c := g.connect(&link{rate: rate})
		for range count {
			go func() {
				for c.list() == nil {
				}
			}()
		}
		g.repeat("small calls", 3, func() error { return cmp.Or(c.put(g.key("small"), smallBytes), c.get(g.key("small"))) })
	}
}

// slowUploads is a script that restores keys over a slow link.
func slowUploads(d dice) (string, func(*group)) {
	size := d.valueBytes()
	count := d.count(putCost*size, 50)
	rate := count * size / slowSeconds
	return fmt.Sprintf("a client sends %d puts of %s at once at %s/s", count, sized(size), sized(rate)), func(g *group) {
		c := g.connect(&link{rate: rate, delay: 5 * time.Millisecond})
		together(count, func(at int) { g.measure("puts", func() error { return c.put(g.key(at), size) }) })
	}
}

// slowWatchers get events faster than their links carry them.
func slowWatchers(d dice) (string, func(*group)) {
	size, changes := d.valueBytes(), d.between(1, 3)
	count, rate := d.count(2*size*changes, 50), size*changes/slowSeconds
	words := fmt.Sprintf("%d watchers read %d events of %s, each at %s/s", count, changes, sized(size), sized(rate))
	return words, func(g *group) {
		key := g.key("watched")
		watches := g.subscribe(count, func() (events, error) { return g.connect(&link{rate: rate}).watch(key) })
		await := func(at int) { g.measure("all events", func() error { return watches[at].await(changes) }) }
		beside(func() { g.change(key, changes, size) }, func() { together(len(watches), await) })
	}
}

// farClient is in another region. A series is one wait, so that extra round trips add up.
func farClient(d dice) (string, func(*group)) {
	const calls = 5
	size, trip := d.valueBytes(), time.Duration(d.between(40, 120))*time.Millisecond
	words := fmt.Sprintf("a client with round trips of %v puts %s %d times in a row, and then reads it as often", trip, sized(size), calls)
	return words, func(g *group) {
		c, key := g.connect(&link{delay: trip / 2}), g.key("value")
		series := func(call func() error) func() error {
			return func() (err error) {
				for range calls {
					err = cmp.Or(err, call())
				}
				return err
			}
		}
		g.measure("puts", series(func() error { return c.put(key, size) }))
		g.measure("reads", series(func() error { return c.get(key) }))
	}
}

// burst is many calls at the same moment, as after a restart of all clients.
func burst(d dice) (string, func(*group)) {
	// What a call takes at a server beside its value.
	const callBytes = 40 * kB
	size, connections := pick(d, kB, kB, 30*kB, 300*kB), pick(d, 1, 4, 30)
	count := d.count(putCost*size+callBytes, 1000)
	words := fmt.Sprintf("%d puts of %s at once, each followed by a read, from %d clients", count, sized(size), connections)
	return words, func(g *group) {
		clients := make([]client, connections)
		for at := range clients {
			clients[at] = g.connect(nil)
		}
		together(count, func(at int) {
			c, key := clients[at%connections], g.key(at)
			g.measure("calls", func() error { return cmp.Or(c.put(key, size), c.get(key)) })
		})
	}
}
