// Loads with clients that stop moving. What a client does after it has frozen is not measured.

package main

import "fmt"

// frozenWatchers are machines that lose their network before their configuration changes.
func frozenWatchers(d dice) (string, func(*group)) {
	size, changes := d.valueBytes(), d.between(1, 2)
	count := d.count(size, 120)
	words := fmt.Sprintf("%d watchers freeze, each on its own connection; %d puts of %s follow", count, changes, sized(size))
	return words, func(g *group) {
		g.subscribe(count, func() (events, error) {
			l := &link{}
			defer l.freeze()
			return g.connect(l).watch(g.key("watched"))
		})
		g.change(g.key("watched"), changes, size)
	}
}

// frozenLists is a process that is paused after it has begun its lists.
func frozenLists(d dice) (string, func(*group)) {
	count := d.count(d.listBytes, 100)
	return fmt.Sprintf("a client begins %d lists of %s and freezes", count, sized(d.listBytes)), func(g *group) {
		l := &link{}
		c := g.connect(l)
		g.measure("first call", c.renew)
		l.freeze()
		for range count {
			go c.list()
		}
	}
}

// frozenUploads are machines that lose their network in the middle of a put.
func frozenUploads(d dice) (string, func(*group)) {
	size := d.valueBytes()
	count, sent := d.count(size, 40), size*d.between(1, 6)/10
	return fmt.Sprintf("%d clients freeze after %s of a put of %s", count, sized(sent), sized(size)), func(g *group) {
		for at := range count {
			go g.connect(&link{up: lane{bytesMax: sent}}).put(g.key(at), size)
		}
	}
}

// unreadWatches is a process in which some readers hang while the rest works.
func unreadWatches(d dice) (string, func(*group)) {
	size, changes := d.valueBytes(), d.between(1, 3)
	count := d.count(size*changes, 100)
	words := fmt.Sprintf("a client leaves %d watches unread during %d puts of %s, and makes other calls", count, changes, sized(size))
	return words, func(g *group) {
		c := g.connect(nil)
		g.subscribe(count, func() (events, error) { return c.stream(g.key("watched")) })
		beside(
			func() { g.change(g.key("watched"), changes, size) },
			func() { smallCalls(g, c) },
			func() { g.repeat("lists", 2, c.list) },
		)
	}
}
